import org.redisson.Redisson;
import org.redisson.api.RTopic;
import org.redisson.api.RedissonClient;
import org.redisson.api.listener.BaseStatusListener;
import org.redisson.api.listener.PatternStatusListener;
import org.redisson.api.options.LocalCachedMapOptions;
import org.redisson.api.options.LocalCachedMapOptions.ReconnectionStrategy;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;

/**
 * The clients of {@link Listen} that use Redisson. Its local caches read the field {@code round} of the hash {@code
 * map}.
 */
final class RedissonListeners {
  static void start(String host, int port) {
    var config = new Config().setCodec(StringCodec.INSTANCE);
    config.useSingleServer().setAddress("redis://" + host + ":" + port);
    var client = Redisson.create(config);
    listen("redisson/channel", client.getTopic("numbers"));
    listen("redisson/shard", client.getShardedTopic("shard-numbers"));
    listenToPattern("redisson/pattern", client);

    var plain = client.getLocalCachedMap(LocalCachedMapOptions.<String, String>name("map"));
    Listen.read("redisson/cache", () -> plain.get("round"));
    var clearing = client.getLocalCachedMap(LocalCachedMapOptions.<String, String>name("map").reconnectionStrategy(ReconnectionStrategy.CLEAR));
    Listen.read("redisson+setting/cache", () -> clearing.get("round"));
  }

  static void listen(String name, RTopic topic) {
    topic.addListener(new BaseStatusListener() {
      @Override
      public void onSubscribe(String channel) {
        Listen.report(name, "subscribed");
      }
    });
    topic.addListener(String.class, (channel, message) -> Listen.report(name, message));
  }

  static void listenToPattern(String name, RedissonClient client) {
    var topic = client.getPatternTopic("numbers*");
    topic.addListener(new PatternStatusListener() {
      @Override
      public void onPSubscribe(String pattern) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void onPUnsubscribe(String pattern) {}
    });
    topic.addListener(String.class, (pattern, channel, message) -> Listen.report(name, message));
  }
}

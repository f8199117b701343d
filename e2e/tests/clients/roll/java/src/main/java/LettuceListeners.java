import io.lettuce.core.RedisChannelHandler;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisConnectionStateListener;
import io.lettuce.core.RedisURI;
import io.lettuce.core.TrackingArgs;
import io.lettuce.core.api.StatefulRedisConnection;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.pubsub.RedisPubSubAdapter;
import io.lettuce.core.pubsub.api.sync.RedisPubSubCommands;
import io.lettuce.core.support.caching.CacheAccessor;
import io.lettuce.core.support.caching.ClientSideCaching;
import java.net.SocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.stream.IntStream;

/** The clients of {@link Listen} that use Lettuce. */
final class LettuceListeners {
  static void start(String host, int port) {
    var uri = RedisURI.create(host, port);
    var client = RedisClient.create(uri);
    subscriber("lettuce/channel", client).subscribe("numbers");
    subscriber("lettuce/pattern", client).psubscribe("numbers*");
    subscriber("lettuce/shard", client).ssubscribe("shard-numbers");

    var accessor = CacheAccessor.forMap(new ConcurrentHashMap<String, String>());
    var builtIn = ClientSideCaching.enable(accessor, client.connect(), TrackingArgs.Builder.enabled());
    Listen.read("lettuce/cache", () -> builtIn.get("round"));
    var documented = documentedCache(client.connect());
    Listen.read("lettuce+setting/cache", () -> documented.apply("round"));

    try (var connection = client.connect()) {
      if (!connection.sync().info("cluster").contains("cluster_enabled:1")) {
        return;
      }
    }
    readAllPods("lettuce/cluster", RedisClusterClient.create(client.getResources(), uri));
    var refreshing = RedisClusterClient.create(client.getResources(), uri);
    var refresh = ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(Duration.ofSeconds(10)).build();
    refreshing.setOptions(ClusterClientOptions.builder().topologyRefreshOptions(refresh).build());
    readAllPods("lettuce+setting/cluster", refreshing);
  }

  /** The client-side cache of docs/client-side-caching.md. Returns the function that reads a key. */
  static Function<String, String> documentedCache(StatefulRedisConnection<String, String> connection) {
    var values = new ConcurrentHashMap<String, CompletableFuture<String>>();
    connection.addListener(new RedisConnectionStateListener() {
      @Override
      public void onRedisConnected(RedisChannelHandler<?, ?> handler, SocketAddress address) {
        connection.async().clientTracking(TrackingArgs.Builder.enabled()).thenRun(values::clear);
      }
    });
    connection.addListener(push -> {
      if (!push.getType().equals("invalidate")) {
        return;
      }
      if (push.getContent(StringCodec.UTF8::decodeKey).get(1) instanceof List<?> keys) {
        keys.forEach(values::remove);
      } else {
        values.clear();
      }
    });
    connection.sync().clientTracking(TrackingArgs.Builder.enabled());
    Function<String, String> get = key -> values.compute(key, (name, known) ->
        known == null || known.isCompletedExceptionally() ? connection.async().get(name).toCompletableFuture() : known
    ).join();
    return get;
  }

  /**
   * Reads {@code round} together with keys of many slots, so that a read succeeds only if the client reaches all pods
   * that it knows.
   */
  static void readAllPods(String name, RedisClusterClient client) {
    var cluster = client.connect().sync();
    var keys = IntStream.range(0, 24).mapToObj(number -> number == 0 ? "round" : "other:" + number).toArray(String[]::new);
    Listen.read(name, () -> cluster.mget(keys).get(0).getValue());
  }

  static RedisPubSubCommands<String, String> subscriber(String name, RedisClient client) {
    var connection = client.connectPubSub();
    connection.addListener(new RedisPubSubAdapter<>() {
      @Override
      public void subscribed(String channel, long count) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void psubscribed(String pattern, long count) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void ssubscribed(String channel, long count) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void smessage(String channel, String message) {
        Listen.report(name, message);
      }

      @Override
      public void message(String channel, String message) {
        Listen.report(name, message);
      }

      @Override
      public void message(String pattern, String channel, String message) {
        Listen.report(name, message);
      }
    });
    return connection.sync();
  }
}

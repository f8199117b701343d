import java.time.Duration;
import java.util.concurrent.locks.LockSupport;
import redis.clients.jedis.ConnectionPoolConfig;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.JedisPubSub;
import redis.clients.jedis.JedisShardedPubSub;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.csc.CacheConfig;
import redis.clients.jedis.exceptions.JedisConnectionException;

/** The clients of {@link Listen} that use Jedis. */
final class JedisListeners {
  static final long RETRY_PAUSE_NANOS = 100_000_000;

  static void start(String host, int port) {
    var client = RedisClient.builder().hostAndPort(host, port).build();
    new Thread(() -> client.subscribe(listener("jedis/channel"), "numbers"), "jedis/channel").start();
    repeat(() -> client.subscribe(listener("jedis+setting/channel"), "numbers"));
    repeat(() -> client.psubscribe(listener("jedis+setting/pattern"), "numbers*"));
    repeat(() -> {
      try (var jedis = new Jedis(host, port)) {
        shardListener("jedis+setting/shard").proceed(jedis.getConnection(), "shard-numbers");
      }
    });

    readCached("jedis/cache", host, port, new ConnectionPoolConfig());
    var pool = new ConnectionPoolConfig();
    pool.setTimeBetweenEvictionRuns(Duration.ofSeconds(1));
    readCached("jedis+setting/cache", host, port, pool);
  }

  static void readCached(String name, String host, int port, ConnectionPoolConfig pool) {
    var client = RedisClient.builder()
        .hostAndPort(host, port)
        .clientConfig(DefaultJedisClientConfig.builder().resp3().build())
        .poolConfig(pool)
        .cacheConfig(CacheConfig.builder().build())
        .build();
    Listen.read(name, () -> client.get("round"));
  }

  /** Starts a thread that subscribes again whenever the connection is lost. */
  static void repeat(Runnable subscribe) {
    new Thread(() -> {
      while (true) {
        try {
          subscribe.run();
        } catch (JedisConnectionException error) {
          LockSupport.parkNanos(RETRY_PAUSE_NANOS);
        }
      }
    }).start();
  }

  static JedisPubSub listener(String name) {
    return new JedisPubSub() {
      @Override
      public void onSubscribe(String channel, int count) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void onPSubscribe(String pattern, int count) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void onMessage(String channel, String message) {
        Listen.report(name, message);
      }

      @Override
      public void onPMessage(String pattern, String channel, String message) {
        Listen.report(name, message);
      }
    };
  }

  static JedisShardedPubSub shardListener(String name) {
    return new JedisShardedPubSub() {
      @Override
      public void onSSubscribe(String channel, int count) {
        Listen.report(name, "subscribed");
      }

      @Override
      public void onSMessage(String channel, String message) {
        Listen.report(name, message);
      }
    };
  }
}

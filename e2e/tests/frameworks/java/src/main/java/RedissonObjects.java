import io.netty.bootstrap.Bootstrap;
import io.netty.channel.Channel;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.redisson.Redisson;
import org.redisson.api.RLocalCachedMap;
import org.redisson.api.RedissonClient;
import org.redisson.api.options.LocalCachedMapOptions;
import org.redisson.client.NettyHook;
import org.redisson.config.Config;

/** Redisson's locks and local cached maps, in two clients that stand for two pods of an application: HOST PORT. */
public final class RedissonObjects extends Check {
  public static void main(String[] arguments) {
    var address = "redis://" + arguments[0] + ":" + arguments[1];
    var first = connect(address);
    var second = connect(address);
    locks(List.of(first, second));
    maps(first, second);
    finish();
  }

  static RedissonClient connect(String address) {
    var config = new Config();
    config.useSingleServer().setAddress(address);
    config.setNettyHook(new NettyHook() {
      @Override
      public void afterBoostrapInitialization(Bootstrap bootstrap) {}

      @Override
      public void afterChannelInitialization(Channel channel) {
        watch(channel);
      }
    });
    return Redisson.create(config);
  }

  static void locks(List<RedissonClient> clients) {
    var overlaps = new AtomicInteger();
    // A waiter that misses the message of an unlock sleeps until the lease of 60 s ends, and fails the check before
    // that.
    checkMessages("waiters get a contended lock when it is released", () -> {
      var name = unique("lock");
      var holders = new AtomicInteger();
      var workers = new ArrayList<Callable<Void>>();
      for (int worker = 0; worker < 6; worker++) {
        var lock = clients.get(worker % clients.size()).getLock(name);
        workers.add(() -> {
          for (int round = 0; round < 10; round++) {
            lock.lock(60, TimeUnit.SECONDS);
            overlaps.addAndGet(holders.getAndIncrement());
            Thread.sleep(5);
            holders.decrementAndGet();
            lock.unlock();
          }
          return null;
        });
      }
      for (var result : Executors.newCachedThreadPool().invokeAll(workers, 30, TimeUnit.SECONDS)) {
        result.get();
      }
    });
    check("a lock has one holder", () -> expect(overlaps, 0));
  }

  static void maps(RedissonClient first, RedissonClient second) {
    checkMessages("a change reaches the local cache of another client", () -> {
      var options = LocalCachedMapOptions.<String, Integer>name(unique("map"));
      RLocalCachedMap<String, Integer> writer = first.getLocalCachedMap(options);
      RLocalCachedMap<String, Integer> reader = second.getLocalCachedMap(options);
      for (int round = 0; round < 10; round++) {
        Integer price = round;
        writer.put("tea", price);
        until(() -> price.equals(reader.get("tea")) && reader.cachedKeySet().contains("tea"));
      }
      // Waits for as many answers as PUBLISH has counted subscribers.
      writer.clearLocalCacheAsync().get(10, TimeUnit.SECONDS);
      expect(reader.cachedKeySet(), "[]");
    });
  }
}

import java.util.concurrent.Callable;

/**
 * Subscribers and client-side caches of Jedis, Lettuce and Redisson. See listeners.rs for the arguments and the output.
 */
public final class Listen {
  public static void main(String[] arguments) {
    var host = arguments[0];
    var port = Integer.parseInt(arguments[1]);
    JedisListeners.start(host, port);
    LettuceListeners.start(host, port);
    RedissonListeners.start(host, port);
  }

  static void report(String name, String event) {
    System.out.println(name + " " + event);
  }

  /** Starts a thread that reports each new value of {@code get}. */
  static void read(String name, Callable<String> get) {
    new Thread(() -> {
      var last = "";
      while (true) {
        try {
          Thread.sleep(100);
          var value = get.call();
          if (!value.equals(last)) {
            report(name, value);
          }
          last = value;
        } catch (Exception error) {
          System.err.println(name + " " + error);
        }
      }
    }).start();
  }
}

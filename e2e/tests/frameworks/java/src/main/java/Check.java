import io.netty.channel.Channel;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicInteger;

/** Shared by all programs. A check that fails doesn't stop the others. */
class Check {
  private static final AtomicInteger closedConnections = new AtomicInteger();
  private static int passed;
  private static int failed;
  private static int repeated;

  interface Run {
    void run() throws Exception;
  }

  static void check(String name, Run run) {
    try {
      run.run();
      passed++;
    } catch (Exception error) {
      failed++;
      var cause = error.getCause() == null ? "" : ", " + error.getCause();
      System.out.println("failed: " + name + ": " + error + cause);
    }
  }

  /**
   * Repeats a check that failed while a watched connection closed: a subscriber misses what is published until it has
   * reconnected.
   */
  static void checkMessages(String name, Run run) {
    check(name, () -> {
      int closedBefore = closedConnections.get();
      try {
        run.run();
      } catch (Exception error) {
        if (closedConnections.get() == closedBefore) {
          throw error;
        }
        repeated++;
        run.run();
      }
    });
  }

  static void watch(Channel connection) {
    connection.closeFuture().addListener(closed -> closedConnections.incrementAndGet());
  }

  static void expect(Object found, Object expected) {
    if (!String.valueOf(found).equals(String.valueOf(expected))) {
      throw new IllegalStateException(found + " instead of " + expected);
    }
  }

  /** Waits for what happens by itself, such as the delivery of a message. */
  static void until(Callable<Boolean> condition) throws Exception {
    for (int tries = 0; !condition.call(); tries++) {
      if (tries == 200) {
        throw new IllegalStateException("not within 10 s");
      }
      Thread.sleep(50);
    }
  }

  static String unique(String name) {
    return name + "-" + System.nanoTime();
  }

  static void finish() {
    var again = repeated == 0 ? "" : ", " + repeated + " repeated after a closed connection";
    System.out.println(passed + " passed, " + failed + " failed" + again);
    System.exit(failed > 0 ? 1 : 0);
  }
}

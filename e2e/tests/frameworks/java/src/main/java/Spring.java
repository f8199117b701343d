import java.time.Duration;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.cache.Cache;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.data.redis.cache.RedisCacheConfiguration;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.cache.RedisCacheWriter;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.RedisTemplate;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.data.redis.serializer.RedisSerializer;
import org.springframework.integration.redis.util.RedisLockRegistry;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.RedisSessionRepository;

/** Spring Cache, Spring Session and the locks of Spring Integration: HOST PORT. */
public final class Spring extends Check {
  static String host;
  static int port;

  @Configuration
  @EnableCaching
  public static class Settings {
    @Bean
    public LettuceConnectionFactory connections() {
      return new LettuceConnectionFactory(host, port);
    }

    @Bean
    public RedisCacheManager cacheManager(LettuceConnectionFactory connections) {
      var defaults = RedisCacheConfiguration.defaultCacheConfig().entryTtl(Duration.ofMinutes(1));
      var brief = defaults.entryTtl(Duration.ofMillis(300));
      var writer = RedisCacheWriter.create(connections, options -> options.immediateWrites());
      return RedisCacheManager.builder(writer).cacheDefaults(defaults)
          .withInitialCacheConfigurations(Map.of("brief", brief)).build();
    }

    @Bean
    public Products products() {
      return new Products();
    }
  }

  public static class Products {
    final AtomicInteger queries = new AtomicInteger();

    @Cacheable("products")
    public String name(int id) {
      return "product " + id + " of query " + queries.incrementAndGet();
    }

    @CacheEvict("products")
    public void change(int id) {}

    @CacheEvict(cacheNames = "products", allEntries = true)
    public void changeAll() {}
  }

  public static void main(String[] arguments) {
    host = arguments[0];
    port = Integer.parseInt(arguments[1]);
    var context = new AnnotationConfigApplicationContext(Settings.class);
    var connections = context.getBean(LettuceConnectionFactory.class);
    cache(context.getBean(Products.class), context.getBean(RedisCacheManager.class));
    sessions(repository(connections));
    locks(connections);
    templates(new StringRedisTemplate(connections));
    finish();
  }

  static void cache(Products products, RedisCacheManager caches) {
    check("a method is called once", () -> {
      products.changeAll();
      var first = products.name(1);
      expect(products.name(1), first);
      products.change(1);
      expect(products.name(1).equals(first), false);
    });
    check("all entries of a cache are removed, and no others", () -> {
      Cache other = caches.getCache("other");
      other.put("kept", 1);
      var first = products.name(2);
      products.changeAll();
      expect(products.name(2).equals(first), false);
      expect(other.get("kept", Integer.class), 1);
    });
    check("values expire", () -> {
      Cache brief = caches.getCache("brief");
      brief.put("a", 1);
      for (int tries = 0; brief.get("a") != null; tries++) {
        expect(tries < 100, true);
        Thread.sleep(50);
      }
    });
    check("put if absent", () -> {
      Cache cache = caches.getCache("absent");
      cache.clear();
      expect(cache.putIfAbsent("a", 1), null);
      expect(cache.putIfAbsent("a", 2).get(), 1);
      cache.put("nothing", null);
      expect(cache.get("nothing").get(), null);
    });
  }

  static RedisSessionRepository repository(LettuceConnectionFactory connections) {
    var template = new RedisTemplate<String, Object>();
    template.setConnectionFactory(connections);
    template.setKeySerializer(RedisSerializer.string());
    template.setHashKeySerializer(RedisSerializer.string());
    template.afterPropertiesSet();
    return new RedisSessionRepository(template);
  }

  static <S extends Session> void sessions(SessionRepository<S> sessions) {
    check("sessions", () -> {
      var session = sessions.createSession();
      session.setAttribute("cart", "tea");
      sessions.save(session);
      var old = session.getId();
      var found = sessions.findById(old);
      expect(found.getAttribute("cart"), "tea");
      found.changeSessionId();
      sessions.save(found);
      expect(sessions.findById(old), null);
      expect(sessions.findById(found.getId()).getAttribute("cart"), "tea");
      sessions.deleteById(found.getId());
      expect(sessions.findById(found.getId()), null);
    });
  }

  static void locks(LettuceConnectionFactory connections) {
    check("locks exclude other processes", () -> {
      var name = "lock-" + System.nanoTime();
      var first = new RedisLockRegistry(connections, "locks", 10_000).obtain(name);
      var second = new RedisLockRegistry(connections, "locks", 10_000).obtain(name);
      expect(first.tryLock(), true);
      expect(second.tryLock(100, TimeUnit.MILLISECONDS), false);
      first.unlock();
      expect(second.tryLock(5, TimeUnit.SECONDS), true);
      second.unlock();
    });
  }

  static void templates(StringRedisTemplate template) {
    check("values, hashes, sets and sorted sets", () -> {
      var prefix = "template-" + System.nanoTime();
      template.opsForValue().set(prefix + ":value", "a", Duration.ofMinutes(1));
      expect(template.opsForValue().get(prefix + ":value"), "a");
      template.opsForHash().putAll(prefix + ":hash", Map.of("a", "1"));
      expect(template.opsForHash().entries(prefix + ":hash"), "{a=1}");
      template.opsForSet().add(prefix + ":set", "a", "b");
      expect(template.opsForSet().size(prefix + ":set"), 2);
      template.opsForZSet().incrementScore(prefix + ":ranks", "ann", 5);
      template.opsForZSet().incrementScore(prefix + ":ranks", "bob", 7);
      expect(template.opsForZSet().reverseRange(prefix + ":ranks", 0, 0), "[bob]");
    });
  }
}

<?php
// Symfony's cache with tags, its locks, rate limits and sessions, with the extension php-redis.

require __DIR__ . '/check.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';
require 'Symfony/Component/RateLimiter/autoload.php';
require 'Symfony/Component/HttpFoundation/autoload.php';

use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Cache\Adapter\TagAwareAdapter;
use Symfony\Component\HttpFoundation\Session\Storage\Handler\RedisSessionHandler;
use Symfony\Component\Lock\Key;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;
use Symfony\Component\RateLimiter\RateLimiterFactory;
use Symfony\Component\RateLimiter\Storage\CacheStorage;

$redis = RedisAdapter::createConnection("redis://$host:$port/7");
$cache = new RedisAdapter($redis, 'app', 60);

check('values', function () use ($cache) {
    $calls = 0;
    $key = unique('value');
    $compute = function ($item) use (&$calls) {
        $item->expiresAfter(60);
        return ['calls' => ++$calls];
    };
    expect($cache->get($key, $compute), ['calls' => 1]);
    expect($cache->get($key, $compute), ['calls' => 1]);
    expect($cache->delete($key), true);
    expect($cache->hasItem($key), false);
});

check('many values', function () use ($cache) {
    $keys = array_map(fn () => unique('many'), range(1, 50));
    foreach ($keys as $key) {
        $cache->saveDeferred($cache->getItem($key)->set($key));
    }
    expect($cache->commit(), true);
    expect(array_map(fn ($item) => $item->get(), iterator_to_array($cache->getItems($keys))), array_combine($keys, $keys));
    expect($cache->deleteItems($keys), true);
});

check('expiry', function () use ($cache) {
    $cache->save($cache->getItem('short')->set(1)->expiresAfter(1));
    until(fn () => !$cache->getItem('short')->isHit());
});

check('clear by prefix', function () use ($cache) {
    $cache->save($cache->getItem('user.1')->set(1));
    $cache->save($cache->getItem('page.1')->set(1));
    expect($cache->clear('user.'), true);
    expect([$cache->hasItem('user.1'), $cache->hasItem('page.1')], [false, true]);
});

// A new one each time, because it remembers the versions of tags for a moment.
$tagged = fn () => new TagAwareAdapter(new RedisAdapter($redis, 'app', 60));
$save = fn ($key, $tags) => $tagged()->save($tagged()->getItem($key)->set(1)->tag($tags));

check('tags', function () use ($tagged, $save) {
    $save('one', ['red', 'small']);
    $save('two', ['red']);
    $save('three', ['blue']);
    expect($tagged()->invalidateTags(['red']), true);
    expect(array_map(fn ($key) => $tagged()->hasItem($key), ['one', 'two', 'three']), [false, false, true]);
    $save('one', ['red']);
    expect($tagged()->hasItem('one'), true);
    expect($tagged()->deleteItem('one'), true);
});

check('an invalidated item stays gone when its tag is evicted', function () use ($redis, $tagged, $save) {
    $tag = unique('tag');
    expect($save('four', [$tag]), true);
    $tagged()->invalidateTags([$tag]);
    $save('five', [$tag]);
    expect($redis->del("app:$tag\0tags\0"), 1);
    expect([$tagged()->hasItem('four'), $tagged()->hasItem('five')], [false, false]);
});

// It stores nothing unless the cache has the policy volatile-lru.
check('tags of RedisTagAwareAdapter', function () use ($redis) {
    $adapter = new RedisTagAwareAdapter($redis, 'app', 60);
    foreach (['rose' => ['red', 'small'], 'fire' => ['red'], 'sky' => ['blue']] as $key => $tags) {
        expect($adapter->save($adapter->getItem($key)->set(1)->tag($tags)), true);
    }
    expect($adapter->invalidateTags(['red']), true);
    expect(array_map([$adapter, 'hasItem'], ['rose', 'fire', 'sky']), [false, false, true]);
    expect($adapter->deleteItem('sky'), true);
    expect($adapter->hasItem('sky'), false);
});

check('locks', function () use ($redis) {
    $locks = new LockFactory(new RedisStore($redis));
    $name = unique('lock');
    $lock = $locks->createLock($name, 10);
    expect($lock->acquire(), true);
    expect($locks->createLock($name, 10)->acquire(), false);
    $lock->refresh(20);
    expect($lock->getRemainingLifetime() > 15, true);
    $lock->release();
    expect($locks->createLock($name, 10)->acquire(), true);
});

check('locks for many readers', function () use ($redis) {
    $locks = new LockFactory(new RedisStore($redis));
    $name = unique('shared');
    $readers = [$locks->createLock($name, 10), $locks->createLock($name, 10)];
    expect([$readers[0]->acquireRead(), $readers[1]->acquireRead()], [true, true]);
    expect($locks->createLock($name, 10)->acquire(), false);
    array_map(fn ($reader) => $reader->release(), $readers);
    expect($locks->createLock($name, 10)->acquire(), true);
});

foreach (['fixed_window' => [], 'sliding_window' => [], 'token_bucket' => ['rate' => ['interval' => '1 minute']]] as $policy => $more) {
    check("rate limits with $policy", function () use ($cache, $redis, $policy, $more) {
        $options = ['id' => unique($policy), 'policy' => $policy, 'limit' => 2, 'interval' => '1 minute'] + $more;
        $limits = new RateLimiterFactory($options, new CacheStorage($cache), new LockFactory(new RedisStore($redis)));
        $limiter = $limits->create('ann');
        expect(array_map(fn () => $limiter->consume()->isAccepted(), range(1, 3)), [true, true, false]);
        $limiter->reset();
        expect($limiter->consume()->isAccepted(), true);
    });
}

check('sessions', function () use ($redis) {
    $handler = new RedisSessionHandler($redis, ['ttl' => 60]);
    $id = unique('id');
    $handler->open('', 'session');
    expect($handler->write($id, 'cart|i:5;'), true);
    expect($handler->read($id), 'cart|i:5;');
    expect($handler->updateTimestamp($id, 'cart|i:5;'), true);
    expect($handler->destroy($id), true);
    expect($handler->read($id), '');
});

check('clear', function () use ($cache) {
    $cache->save($cache->getItem('a')->set(1));
    expect($cache->clear(), true);
    expect($cache->hasItem('a'), false);
});

finish();

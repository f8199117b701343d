<?php
// Laravel's cache with tags and locks, rate limits and sessions, with the extension php-redis.

require __DIR__ . '/check.php';
require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';
require 'Illuminate/Session/autoload.php';

use Illuminate\Cache\RateLimiter;
use Illuminate\Cache\RedisStore;
use Illuminate\Cache\Repository;
use Illuminate\Redis\RedisManager;
use Illuminate\Session\CacheBasedSessionHandler;
use Illuminate\Session\Store;

// As in config/database.php: the cache in database 1, sessions and everything else in database 0.
$redis = new RedisManager(null, 'phpredis', [
    'options' => ['prefix' => 'shop_database_'],
    'default' => ['host' => $host, 'port' => $port, 'database' => 0],
    'cache' => ['host' => $host, 'port' => $port, 'database' => 1],
]);
$cache = new Repository(new RedisStore($redis, 'shop_cache', 'cache'));
$sessions = new Repository(new RedisStore($redis, 'shop_cache', 'default'));

check('values', function () use ($cache) {
    expect($cache->put('user', ['name' => 'Ann'], 60), true);
    expect($cache->get('user'), ['name' => 'Ann']);
    expect($cache->has('user'), true);
    expect($cache->pull('user'), ['name' => 'Ann']);
    expect($cache->get('user', 'none'), 'none');
    expect($cache->forever('kept', 1.5), true);
    expect($cache->get('kept'), '1.5');
    expect($cache->forget('kept'), true);
});

check('many values', function () use ($cache) {
    $values = array_combine(array_map(fn ($number) => "many-$number", range(1, 50)), array_fill(0, 50, 'value'));
    expect($cache->putMany($values, 60), true);
    expect($cache->many(array_keys($values)), $values);
    expect($cache->deleteMultiple(array_keys($values)), true);
    expect($cache->get('many-1'), null);
});

check('add and counters', function () use ($cache) {
    $key = unique('add');
    expect([$cache->add($key, 1, 60), $cache->add($key, 2, 60)], [true, false]);
    expect([$cache->increment($key, 4), $cache->decrement($key)], [5, 4]);
});

check('expiry', function () use ($cache) {
    $cache->put('short', 1, 1);
    until(fn () => $cache->get('short') === null);
});

check('remember computes once', function () use ($cache) {
    $key = unique('remembered');
    $calls = 0;
    $compute = function () use (&$calls) {
        return ++$calls;
    };
    $cache->remember($key, 60, $compute);
    $cache->remember($key, 60, $compute);
    expect($calls, 1);
});

check('tags', function () use ($cache) {
    $cache->tags(['people', 'artists'])->put('John', 'value', 60);
    $cache->tags(['people', 'authors'])->put('Anne', 'value', 60);
    expect($cache->tags(['people', 'artists'])->get('John'), 'value');
    $cache->tags('authors')->flush();
    expect($cache->tags(['people', 'authors'])->get('Anne'), null);
    expect($cache->tags(['people', 'artists'])->get('John'), 'value');
    $cache->tags('people')->flush();
    expect($cache->tags(['people', 'artists'])->get('John'), null);
});

check('locks', function () use ($cache) {
    $name = unique('lock');
    $lock = $cache->lock($name, 10);
    expect($lock->get(), true);
    expect($cache->lock($name, 10)->get(), false);
    expect($cache->restoreLock($name, 'somebody else')->release(), false);
    expect($lock->release(), true);
    expect($cache->lock($name, 10)->block(1, fn () => 'done'), 'done');
});

check('rate limits', function () use ($cache) {
    $limiter = new RateLimiter($cache);
    $key = unique('login');
    $answers = array_map(fn () => $limiter->attempt($key, 2, fn () => true, 60), range(1, 3));
    expect($answers, [true, true, false]);
    expect($limiter->availableIn($key) > 50, true);
    $limiter->clear($key);
    expect($limiter->remaining($key, 2), 2);
});

check('limits of Redis itself', function () use ($redis) {
    $connection = $redis->connection();
    $throttled = fn ($name) => $connection->throttle($name)->allow(2)->every(60)->block(0);
    $name = unique('throttle');
    $answers = array_map(fn () => $throttled($name)->then(fn () => true, fn () => false), range(1, 3));
    expect($answers, [true, true, false]);
    $funnel = $connection->funnel(unique('funnel'))->limit(1)->block(0);
    expect($funnel->then(fn () => $funnel->then(fn () => 'both', fn () => 'one')), 'one');
});

check('sessions', function () use ($sessions) {
    $open = fn ($id) => new Store('laravel_session', new CacheBasedSessionHandler($sessions, 120), $id);
    $session = $open(null);
    $session->start();
    $session->put('cart', [1, 2]);
    $session->save();
    $again = $open($session->getId());
    $again->start();
    expect($again->get('cart'), [1, 2]);
    $again->invalidate();
});

check('transactions and pipelines', function () use ($redis) {
    $key = unique('counter');
    $replies = $redis->connection()->transaction(fn ($queue) => $queue->incr($key)->incr($key));
    expect($replies, [1, 2]);
    expect($redis->connection()->pipeline(fn ($pipe) => $pipe->incr($key)->get($key)), [3, '3']);
});

check('flush keeps the sessions', function () use ($cache, $sessions) {
    $cache->put('a', 1, 60);
    $sessions->put('session', 1, 60);
    expect($cache->flush(), true);
    expect($cache->get('a'), null);
    expect($sessions->get('session'), '1');
});

finish();

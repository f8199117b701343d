"""What broke frameworks on other servers that speak the protocol of Redis. Each check names its public report."""

from check import check, finish, unique, until
from replay import Client, expect

redis = Client()


@check
def numbers_in_scripts_are_those_of_lua_5_1():
    """dragonflydb/dragonfly#6147: redis_rate got fractions, and django-cacheops built keys that ended with ".0"."""
    expect(redis("EVAL", "return {7.9, 'id=' .. cjson.decode(ARGV[1])[1], 8 / 2 .. ''}", 0, "[12]"), [7, b"id=12", b"4"])


@check
def a_script_uses_keys_that_it_has_not_declared():
    """developerz-ai/wurk#91: on Dragonfly, a rate limiter could not add its window to the key."""
    key = unique("limit")
    script = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[1] .. ':' .. ARGV[1])}"
    expect([redis("EVAL", script, 1, key, window) for window in (1, 1, 2)], [[1, 1], [2, 2], [3, 1]])


@check
def an_unknown_script_is_refused_with_noscript():
    """apache/kvrocks#1161: go-redis sends the script only after an error that begins with this word."""
    for digest in ("123", "0" * 40):
        expect(redis("EVALSHA", digest, 0).split()[0], "-NOSCRIPT")


@check
def the_digest_of_a_script_is_a_bulk_string():
    """apache/kvrocks#1132: php-redis turns a status into `true`."""
    expect(redis("SCRIPT", "LOAD", "return 1"), b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db")


@check
def cursors_are_numbers_that_every_client_can_hold():
    """apache/kvrocks#1346 had names as cursors, and spring-projects/spring-data-redis#2796 numbers above 2^63."""
    key = unique("scanned")
    names = {f"{key}:{number}".encode() for number in range(1000)}
    expect(redis("SADD", key, *names), len(names))
    expect(set(redis.scan(["SSCAN", key], "COUNT", 100)), names)
    redis.pipeline(*(["SET", name, 1] for name in names))
    expect(set(redis.scan(["SCAN"], "MATCH", f"{key}:*", "COUNT", 100)), names)
    redis("DEL", key, *names)


@check
def a_collection_that_has_expired_is_written_anew():
    """microsoft/garnet#342: the new elements were gone at once."""
    for write, count, *first in (["SADD", "SCARD"], ["RPUSH", "LLEN"], ["ZADD", "ZCARD", 1], ["HSET", "HLEN", "field"]):
        key = unique("expired")
        expect(redis.pipeline([write, key, *first, "old"], ["PEXPIRE", key, 20]), [1, 1])
        until(lambda: redis("EXISTS", key) == 0)
        expect(redis.pipeline([write, key, *first, "new"], [count, key], ["TTL", key]), [1, 1, -1])


finish()

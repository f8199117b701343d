"""The commands of ASP.NET Core's distributed cache and output cache, as StackExchange.Redis 2.7 sends them. The script has the same
calls as theirs."""

import os
import time

from check import check, finish, unique, until
from replay import Client, expect

redis = Client()
INSTANCE = unique("shop")
# In ticks of 100 ns.
MINUTE = 600_000_000
DEADLINE = 640_000_000_000_000_001
DATA = bytes(range(256))


def handshake(*questions):
    """One pipeline. The client goes on after errors, and counts as connected when its random bytes come back."""
    tracer = os.urandom(16)
    named, _, _, number, *answers, echo = Client().pipeline(
        ["CLIENT", "SETNAME", "web-0(SE.Redis-v2.7.27)"],
        ["CLIENT", "SETINFO", "lib-name", "SE.Redis"],
        ["CLIENT", "SETINFO", "lib-ver", "2.7.27"],
        ["CLIENT", "ID"],
        *questions,
        ["ECHO", tracer],
    )
    expect([named, type(number), echo], ["OK", int, tracer])
    return answers


@check
def the_handshake_finds_a_primary():
    _, databases, sentinel, replication, server, nodes, tie_breaker = handshake(
        ["CONFIG", "GET", "slave-read-only"],
        ["CONFIG", "GET", "databases"],
        ["SENTINEL", "MASTERS"],
        ["INFO", "replication"],
        ["INFO", "server"],
        ["CLUSTER", "NODES"],
        ["GET", "__Booksleeve_TieBreak"],
    )
    expect([databases, sentinel[:4], tie_breaker], [[b"databases", b"16"], "-ERR", None])
    assert b"role:master\r\n" in replication
    assert b"redis_version:" in server
    expect(isinstance(nodes, bytes) and b"myself,master" in nodes, b"redis_mode:cluster" in server)


@check
def the_connection_for_subscriptions_stays_open():
    subscriber = Client()
    _, pong = subscriber.pipeline(["SUBSCRIBE", "__Booksleeve_MasterChanged"], ["PING"])
    assert pong in ("PONG", [b"pong", b""]), pong


@check
def an_entry_is_set_read_refreshed_and_removed():
    key = f"{INSTANCE}entry"
    write = ["HMSET", key, "absexp", DEADLINE, "sldexp", MINUTE, "data", DATA]
    expect(redis.pipeline(write, ["EXPIRE", key, 60]), ["OK", 1])
    expect(redis("HMGET", key, "absexp", "sldexp", "data"), [b"%d" % DEADLINE, b"%d" % MINUTE, DATA])
    expect(redis("EXPIRE", key, 60), 1)
    expect(redis("UNLINK", key), 1)
    expect(redis("HMGET", key, "absexp", "sldexp"), [None, None])


@check
def an_entry_expires():
    key = f"{INSTANCE}short"
    expect(redis.pipeline(["HMSET", key, "absexp", DEADLINE, "sldexp", -1, "data", DATA], ["EXPIRE", key, 1]), ["OK", 1])
    until(lambda: redis("HMGET", key, "absexp", "sldexp", "data") == [None] * 3)


@check
def older_versions_set_an_entry_with_a_script():
    script = """
        local absolute, sliding, seconds, data = unpack(ARGV)
        redis.call('HSET', KEYS[1], 'absexp', absolute, 'sldexp', sliding, 'data', data)
        return seconds == '-1' and 1 or redis.call('EXPIRE', KEYS[1], seconds)"""
    key = f"{INSTANCE}scripted"
    digest, done = redis.pipeline(["SCRIPT", "LOAD", script], ["EVAL", script, 1, key, -1, -1, -1, "first"])
    expect([done, redis("TTL", key)], [1, -1])
    expect(Client()("EVALSHA", digest, 1, key, DEADLINE, -1, 60, DATA), 1)
    expect(redis("HMGET", key, "absexp", "sldexp", "data"), [b"%d" % DEADLINE, b"-1", DATA])
    assert redis("TTL", key) > 0


VALUES = f"{INSTANCE}__MSOCV_"
TAGS = f"{INSTANCE}__MSOCT"
NOW = int(time.time() * 1000)


def store_response(path, tag, ends):
    expect(redis("SETEX", VALUES + path, 600, DATA), "OK")
    expect(redis.pipeline(["ZADD", TAGS, "GT", ends, tag], ["ZADD", f"{TAGS}_{tag}", ends, path])[1], 1)


def members(key):
    strings = redis.scan(["ZSCAN", key], "COUNT", 250)
    return (member.decode() for member, _score in zip(strings, strings))


@check
def responses_are_evicted_by_tag_while_it_is_scanned():
    paths = [f"/products/{number}" for number in range(600)]
    for path in paths:
        store_response(path, "products", NOW + 600_000)
    store_response("/about", "texts", NOW + 600_000)
    for path in members(f"{TAGS}_products"):
        redis.pipeline(["UNLINK", VALUES + path], ["ZREM", f"{TAGS}_products", path])
    expect(set(redis.pipeline(*(["GET", VALUES + path] for path in paths))), {None})
    expect(redis("GET", f"{VALUES}/about"), DATA)


@check
def one_process_removes_tags_that_have_ended():
    store_response("/new", "mixed", NOW + 1)
    store_response("/old", "mixed", NOW - 1)
    store_response("/old", "ended", NOW - 1)
    lock = ["SET", f"{TAGS}GC", NOW, "EX", 300, "NX"]
    expect([redis(*lock), Client()(*lock)], ["OK", None])
    expect(sum(redis("ZREMRANGEBYSCORE", f"{TAGS}_{tag}", 0, NOW) for tag in members(TAGS)), 2)
    expect(redis("ZREMRANGEBYSCORE", TAGS, 0, NOW), 1)
    expect(redis("UNLINK", f"{TAGS}GC"), 1)
    expect(list(members(f"{TAGS}_mixed")), ["/new"])


finish()

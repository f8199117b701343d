"""The commands of GitLab's caches, leases, rate limits and sessions. The scripts have the same calls as theirs."""

from concurrent.futures import ThreadPoolExecutor

from check import check, finish, unique
from replay import Client, expect

redis = Client()
PROJECT = unique("group/project")
DAY = 86_400


def write_set(client, key, names):
    additions = [["sadd", key, *names[first : first + 1000]] for first in range(0, len(names), 1000)]
    _, *added, expires = client.transaction(["unlink", key], *additions, ["expire", key, 14 * DAY])
    expect([sum(added), expires], [len(names), 1])


@check
def the_set_cache_is_written_read_and_searched():
    key = f"cache:gitlab:branch_names:{PROJECT}:set"
    names = [b"branch-%d" % number for number in range(2500)]
    expect(redis.transaction(["smembers", key], ["exists", key]), [[], 0])
    write_set(redis, key, names)
    found, exists = redis.transaction(["smembers", key], ["exists", key])
    expect([sorted(found), exists], [sorted(names), 1])
    expect(redis.transaction(["sismember", key, "other"], ["exists", key]), [0, 1])
    expect(set(redis.scan(["sscan", key], "MATCH", "branch-249?")), set(names[2490:]))
    expect(redis("unlink", key, f"cache:gitlab:other:{PROJECT}:set"), 1)


@check
def a_set_that_exists_is_never_read_as_empty():
    """That would mean a repository without tags."""
    key = f"cache:gitlab:tag_names:{PROJECT}:set"

    def write_and_delete():
        writer = Client()
        for _ in range(300):
            write_set(writer, key, ["v1"])
            writer("unlink", key)

    with ThreadPoolExecutor() as threads:
        writing = threads.submit(write_and_delete)
        while not writing.done():
            found, exists = redis.transaction(["smembers", key], ["exists", key])
            expect(found, [b"v1"] * exists)
        writing.result()


@check
def the_hash_cache_adds_what_is_missing():
    key = f"merged_branch_names:{PROJECT}:hash"
    expect(redis("hmget", key, "fix", "draft"), [None, None])
    expect(redis.pipeline(["hset", key, "fix", "true"], ["hset", key, "draft", "false"], ["expire", key, DAY]), [1, 1, 1])
    expect(redis("hmget", key, "fix", "new", "draft"), [b"true", None, b"false"])
    expect([redis("hexists", key, "fix"), redis("unlink", key), redis("hexists", key, "fix")], [1, 1, 0])


@check
def only_its_owner_renews_or_cancels_a_lease():
    key = f"gitlab:exclusive_lease:{PROJECT}"
    as_owner = "if ARGV[1] ~= redis.call('get', KEYS[1]) then return end "
    renew = ["eval", as_owner + "redis.call('expire', KEYS[1], ARGV[2]) return ARGV[1]", 1, key]
    cancel = ["eval", as_owner + "redis.call('del', KEYS[1])", 1, key]
    expect([redis("set", key, owner, "EX", 60, "NX") for owner in ("ann", "bob")], ["OK", None])
    expect([redis(*renew, "bob", DAY), redis(*renew, "ann", DAY)], [None, b"ann"])
    assert redis("ttl", key) > 60
    expect([redis(*cancel, "bob"), redis("get", key)], [None, b"ann"])
    expect([redis(*cancel, "ann"), redis("exists", key)], [None, 0])


@check
def the_rate_limiter_counts_actions_and_resources():
    key = f"application_rate_limiter:export:{PROJECT}"
    expect([redis.pipeline(["incr", key], ["expire", key, 61]) for _ in range(2)], [[1, 1], [2, 1]])
    expect(redis("get", key), b"2")
    key = f"application_rate_limiter:downloads:{PROJECT}"
    counts = [redis.pipeline(["sadd", key, resource], ["expire", key, 61], ["scard", key]) for resource in (7, 7, 8)]
    expect(counts, [[1, 1, 1], [0, 1, 1], [1, 1, 2]])


@check
def the_sessions_of_a_user_are_listed_and_ended():
    user = unique("user")
    lookup = f"session:lookup:user:gitlab:{user}"
    keys = {name: f"session:user:gitlab::v2:{user}:{name}" for name in ("laptop", "phone")}
    for name, key in keys.items():
        expect(redis.pipeline(["setex", key, 7 * DAY, f"v2:{name}"], ["sadd", lookup, name]), ["OK", 1])
    expect(sorted(redis("smembers", lookup)), [b"laptop", b"phone"])
    expect([redis("srem", lookup, "phone"), redis("del", keys["phone"], f"session:user:gitlab:{user}:phone")], [1, 1])
    expect(redis("mget", *keys.values()), [b"v2:laptop", None])


finish()

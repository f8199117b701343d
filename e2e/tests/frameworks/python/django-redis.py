"""Django with django-redis: cache, its additional commands, sessions, pages, fragments and locks."""

import time

import django
from check import URL, check, finish, unique, until
from django.conf import settings
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.cache import cache_page


urlpatterns = []
settings.configure(
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CACHES={
        "default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{URL}/1"},
        "other": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": f"{URL}/2",
            "KEY_PREFIX": "shop",
            "OPTIONS": {
                "COMPRESSOR": "django_redis.compressors.zlib.ZlibCompressor",
                "SERIALIZER": "django_redis.serializers.json.JSONSerializer",
            },
        },
    },
)
django.setup()

from importlib import import_module

from django.core.cache import cache, caches
from django.test import Client

other = caches["other"]
urlpatterns += [path("page", cache_page(60)(lambda request: HttpResponse(str(time.monotonic_ns()))))]


@check
def a_value_is_set_read_and_deleted():
    assert cache.set("user", {"name": "Ann", "tags": ["a", "b"]})
    assert cache.get("user") == {"name": "Ann", "tags": ["a", "b"]}
    assert "user" in cache
    assert cache.delete("user")
    assert cache.get("user", "nothing") == "nothing"


@check
def many_values_at_once():
    values = {f"many-{number}": number for number in range(100)}
    cache.set_many(values, timeout=60)
    assert cache.get_many([*values, "missing"]) == values
    assert cache.delete_many(values) == 100


@check
def add_sets_only_missing_keys():
    key = unique("add")
    assert cache.add(key, 1, timeout=60)
    assert not cache.add(key, 2)
    assert cache.get(key) == 1
    assert cache.set(key, 3, nx=True) is False


@check
def values_expire_and_are_touched():
    cache.set("short", 1, timeout=0.2)
    cache.set("touched", 1, timeout=30)
    assert cache.touch("touched", 60)
    until(lambda: cache.get("short") is None)
    assert 30 < cache.ttl("touched") <= 60
    assert 30_000 < cache.pttl("touched") <= 60_000
    assert cache.persist("touched")
    assert cache.ttl("touched") is None
    assert cache.expire("touched", 20) and cache.pexpire("touched", 30_000)
    assert cache.ttl("missing") == 0


@check
def counters():
    cache.set("hits", 10)
    assert cache.incr("hits") == 11
    assert cache.decr("hits", 5) == 6
    assert cache.get("hits") == 6
    try:
        cache.incr(unique("missing"))
        raise AssertionError("a missing counter was increased")
    except ValueError:
        pass
    assert cache.incr(unique("new"), ignore_key_check=True) == 1


@check
def none_is_a_value():
    key = unique("none")
    cache.set(key, None)
    assert cache.get(key, "default") is None
    assert cache.get_or_set(key, 5) is None
    assert cache.get_or_set(unique("computed"), lambda: 5) == 5


@check
def versions():
    cache.set("price", 1, version=1)
    assert cache.get("price", version=2) is None
    assert cache.incr_version("price") == 2
    assert cache.get("price", version=2) == 1
    assert cache.get("price") is None


@check
def keys_by_pattern():
    cache.set_many({f"product:{number}": number for number in range(30)})
    assert len(cache.keys("product:*")) == 30
    assert sorted(cache.iter_keys("product:1*"))[0] == "product:1"
    assert cache.delete_pattern("product:*") == 30
    assert cache.keys("product:*") == []


@check
def hashes_and_sets():
    assert cache.hset("basket", "apples", 3) == 1
    assert cache.hexists("basket", "apples")
    assert cache.hkeys("basket") == ["apples"]
    assert cache.hlen("basket") == 1
    assert cache.hdel("basket", "apples") == 1
    cache.delete("tags"), cache.delete("more")
    assert cache.sadd("tags", "a", "b", "c") == 3
    assert cache.smembers("tags") == {"a", "b", "c"}
    assert cache.sismember("tags", "a") and cache.scard("tags") == 3
    assert cache.srem("tags", "a") == 1
    assert cache.spop("tags") in {"b", "c"}


@check
def operations_on_several_sets():
    cache.delete_many(["odd", "prime"])
    cache.sadd("odd", 1, 3, 5, 9)
    cache.sadd("prime", 2, 3, 5)
    assert cache.sinter("odd", "prime") == {3, 5}
    assert cache.sdiff("odd", "prime") == {1, 9}
    assert cache.sunion("odd", "prime") == {1, 2, 3, 5, 9}
    assert cache.sinterstore("both", "odd", "prime") == 2
    assert cache.smove("odd", "both", 9)
    assert cache.smembers("both") == {3, 5, 9}


@check
def a_lock_excludes_others():
    name = unique("lock")
    lock = cache.lock(name, timeout=10)
    assert lock.acquire(blocking=False)
    assert not cache.lock(name, timeout=10).acquire(blocking=False)
    assert lock.extend(5) and lock.owned()
    lock.release()
    with cache.lock(name, timeout=10, blocking_timeout=1):
        pass


@check
def sessions():
    SessionStore = import_module(settings.SESSION_ENGINE).SessionStore
    session = SessionStore()
    session["cart"] = [1, 2]
    session.save()
    old = session.session_key
    assert SessionStore(old)["cart"] == [1, 2]
    session.cycle_key()
    assert not SessionStore().exists(old)
    assert SessionStore(session.session_key)["cart"] == [1, 2]
    session.flush()


@check
def pages():
    first = Client().get("/page")
    assert Client().get("/page").content == first.content
    assert Client().get("/page?other").content != first.content


@check
def json_and_compression():
    value = {"text": "long " * 1000}
    other.set("page", value)
    assert other.get("page") == value


@check
def clear_empties_only_its_own_database():
    cache.set("a", 1)
    other.set("b", 2)
    cache.clear()
    assert cache.get("a") is None
    assert other.get("b") == 2


cache.set("page", 1)
finish()

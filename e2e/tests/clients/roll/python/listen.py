"""Subscribers and the client-side cache of redis-py. See listeners.rs for the arguments and the output."""

import os
import sys
import time
from threading import Thread

import redis
from redis.backoff import ExponentialBackoff
from redis.cache import CacheConfig
from redis.retry import Retry

host, port = sys.argv[1], int(sys.argv[2])
url = f"redis://{host}:{port}"
SUBSCRIPTIONS = {
    "channel": lambda subscriber: subscriber.subscribe("numbers"),
    "pattern": lambda subscriber: subscriber.psubscribe("numbers*"),
    "shard": lambda subscriber: subscriber.ssubscribe("shard-numbers"),
}


def report(name, event):
    # One write, so that lines of different threads don't mix.
    os.write(1, f"{name} {event}\n".encode())


def listen(library, client, kind):
    name = f"{library}/{kind}"
    subscriber = client.pubsub()
    SUBSCRIPTIONS[kind](subscriber)
    try:
        for message in subscriber.listen():
            report(name, "subscribed" if message["type"].endswith("subscribe") else int(message["data"]))
    except redis.RedisError as error:
        print(name, error, file=sys.stderr)


clients = {
    "redis-py": redis.Redis(host=host, port=port),
    "redis-py-url+setting": redis.from_url(url, retry=Retry(ExponentialBackoff(), 10)),
}
for library, client in clients.items():
    for kind in SUBSCRIPTIONS:
        Thread(target=listen, args=(library, client, kind)).start()
Thread(target=listen, args=("redis-py-url", redis.from_url(url), "channel")).start()

cache = redis.Redis(host=host, port=port, protocol=3, cache_config=CacheConfig())
last = None
while True:
    try:
        value = int(cache.get("round"))
        if value != last:
            report("redis-py/cache", value)
        last = value
    except redis.RedisError as error:
        print("redis-py/cache", error, file=sys.stderr)
    time.sleep(0.1)

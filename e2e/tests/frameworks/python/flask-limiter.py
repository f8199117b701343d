"""Flask-Limiter with each of its strategies."""

import os

from check import URL, check, finish, unique, until
from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address
from redis import ResponseError


def statuses(strategy, limit, requests):
    app = Flask(__name__)
    limiter = Limiter(get_remote_address, app=app, storage_uri=URL, strategy=strategy, key_prefix=unique(strategy))

    @app.get("/")
    @limiter.limit(limit)
    def index():
        return ""

    client = app.test_client()
    return client, [client.get("/").status_code for _ in range(requests)]


def limits(strategy):
    _, answers = statuses(strategy, "3 per hour", 5)
    assert answers == [200, 200, 200, 429, 429], answers
    client, _ = statuses(strategy, "1 per second", 1)
    until(lambda: client.get("/").status_code == 429)
    until(lambda: client.get("/").status_code == 200)


@check
def fixed_window():
    limits("fixed-window")


@check
def moving_window():
    limits("moving-window")


@check
def sliding_window_counter():
    limits("sliding-window-counter")


@check
def storage_answers_and_is_reset():
    app = Flask(__name__)
    limiter = Limiter(get_remote_address, app=app, storage_uri=URL, default_limits=["1 per hour"], key_prefix=unique("r"))
    app.get("/")(lambda: "")
    client = app.test_client()
    assert limiter.storage.check()
    assert [client.get("/").status_code for _ in range(2)] == [200, 429]
    # The reset calls KEYS in a script, which only the default level runs without isolation.
    is_refused = os.environ.get("ISOLATION", "auto") != "auto"
    try:
        limiter.reset()
    except ResponseError as error:
        assert is_refused and "can't be isolated" in str(error), error
    assert client.get("/").status_code == (429 if is_refused else 200)


finish()

"""What all drivers share. A driver runs one application, and uses it as its users do, round after round.

A driver gets `HOST PORT FOLDER`. The folder has the files `authority.pem` and `password`. The driver prints one line
when the application has started, and one in reply to each line of its input:

- `verify` checks that the application still has everything from earlier rounds;
- `stop` stops the application;
- `HOST PORT` starts the application again with another server, and verifies.

The first wrong response, and the first error in the application's log, end the driver.
"""

import json
import os
import queue
import re
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import redis
import requests
from redis.backoff import ConstantBackoff
from redis.retry import Retry

AUTHORITY = str(Path(sys.argv[3], "authority.pem"))
PASSWORD = Path(sys.argv[3], "password").read_text()
NAME = Path(sys.argv[0]).stem
FOLDER = Path(sys.argv[3], NAME)
LOG = FOLDER / "log"
ROUNDS_BEFORE_VERIFY = 3
LOG_LINES = 20
# The times are in seconds. The pause leaves CPU time for the cache.
PAUSE = 0.2
WAIT_LIMIT = 300


class Server:
    """Redis or the cache."""

    def __init__(self, host, port):
        self.host = host
        self.port = int(port)
        self.address = f"{host}:{port}"

    def url(self, database):
        return f"rediss://default:{PASSWORD}@{self.address}/{database}"

    def connect(self, database):
        """Returns the driver's own client, which sees what the application has stored."""
        return redis.from_url(self.url(database), ssl_ca_certs=AUTHORITY, retry=Retry(ConstantBackoff(0.1), 5))


class Application:
    # Matches the lines of the log that report a failure, even if the request then succeeded without the cache.
    ERRORS = None

    def __init__(self):
        FOLDER.mkdir()
        self.processes = []

    def start(self, server):
        raise NotImplementedError

    def work(self, number):
        """Runs one round of requests."""
        raise NotImplementedError

    def verify(self):
        """Checks the results of all rounds so far."""
        raise NotImplementedError

    def finish(self):
        """Waits for the background work that the application would abandon when it is stopped."""

    def launch(self, command, port, environment=()):
        """Starts a process that ends with the driver at the latest, and waits until it listens."""
        with LOG.open("a") as log:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                cwd=FOLDER,
                env=os.environ | dict(environment),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.processes.append(process)

        def listens():
            assert process.poll() is None, f"{command[0]} has exited"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        until(f"{command[0]} listens", listens)

    def stop(self):
        for process in self.processes:
            process.terminate()
        while self.processes:
            self.processes.pop().wait(WAIT_LIMIT)


def run(command, environment):
    """Runs a program to its end, and returns its output."""
    result = subprocess.run(
        command, cwd=FOLDER, env=os.environ | environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert result.returncode == 0, f"{command} has failed: {result.stdout}{result.stderr}"
    return result.stdout


def until(what, condition):
    deadline = time.monotonic() + WAIT_LIMIT
    while not condition():
        assert time.monotonic() < deadline, f"waited {WAIT_LIMIT} s until {what}"
        time.sleep(0.05)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def request(status, method, url, client=requests, **options):
    """Sends one HTTP request, without retries and redirects, and checks the status of its response."""
    response = client.request(method, url, allow_redirects=False, timeout=WAIT_LIMIT, **options)
    assert response.status_code == status, f"{method} {url}: {response.status_code} {response.text[:300]}"
    return response


def serve(reply):
    """Starts an HTTP service for the application to call, and returns its URL. `reply` maps path and body to JSON."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            content = json.dumps(reply(self.path, body)).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_POST = do_GET

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"


def read_orders(orders):
    for line in sys.stdin:
        orders.put(line.strip())
    orders.put("exit")


def follow_orders(application):
    orders = queue.Queue()
    threading.Thread(target=read_orders, args=[orders], daemon=True).start()
    rounds = 0

    def work():
        nonlocal rounds
        rounds += 1
        application.work(rounds)
        time.sleep(PAUSE)

    order = " ".join(sys.argv[1:3])
    while order != "exit":
        if order == "stop":
            application.finish()
            application.stop()
        else:
            if order != "verify":
                application.start(Server(*order.split()))
            for _ in range(ROUNDS_BEFORE_VERIFY):
                work()
            application.verify()
            errors = [line for line in log_lines() if re.search(application.ERRORS, line)]
            assert not errors, "the application has logged errors:\n" + "\n".join(errors[:LOG_LINES])
        print(f"{rounds} rounds", flush=True)
        while application.processes and orders.empty():
            work()
        order = orders.get()


def log_lines():
    return LOG.read_text(errors="replace").splitlines() if LOG.exists() else []


def drive(application):
    try:
        follow_orders(application)
    except Exception:
        print(f"the end of the log of {NAME}:", *log_lines()[-LOG_LINES:], sep="\n", file=sys.stderr)
        raise
    finally:
        application.stop()

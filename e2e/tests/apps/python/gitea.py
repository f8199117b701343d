"""Gitea keeps its sessions, its cache, its queues and its locks in the cache."""

import json
import re

import requests
from driver import AUTHORITY, FOLDER, Application, drive, free_port, request, run, serve, until

CACHE_DATABASE = 0
QUEUE_DATABASE = 1
USER = ("alice", "password of alice")
ENVIRONMENT = {"SSL_CERT_FILE": AUTHORITY}
GITEA = ["gitea", "--work-path", FOLDER, "--config", FOLDER / "app.ini"]
COOKIE = "i_like_gitea"
# With TLS, go-redis spends one retry on each idle connection that a pod has closed.
POOL = "pool_size=10&max_retries=10"
# Gitea can't count this many commits, so a page that shows the number has it from the cache.
PLANTED_COUNT = 987


class Gitea(Application):
    ERRORS = r"\[[EF]\] (?!You are running Gitea using the root user)"

    def __init__(self):
        super().__init__()
        self.issues = []
        self.delivered = []
        self.sessions = {}
        self.webhook = serve(lambda _, body: self.delivered.append(json.loads(body)["issue"]["title"]))

    def start(self, server):
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        self.cache = server.connect(CACHE_DATABASE)
        is_new = not (FOLDER / "app.ini").exists()
        (FOLDER / "app.ini").write_text(settings(port, server))
        if is_new:
            user = ["--username", USER[0], "--password", USER[1], "--email", "alice@example.com", "--admin"]
            for command in [["migrate"], ["admin", "user", "create", *user]]:
                run([*GITEA, *command], ENVIRONMENT)
        self.launch([*GITEA, "web"], port, ENVIRONMENT)
        if is_new:
            self.create("user/repos", name="shop", auto_init=True)
            hook = {"url": self.webhook, "content_type": "json"}
            self.create("repos/alice/shop/hooks", type="gitea", active=True, events=["issues"], config=hook)
            request(200, "GET", f"{self.url}/alice/shop")
            [count] = self.cache.keys("cache:commits-count-*")
            self.cache.set(count, PLANTED_COUNT, keepttl=True)

    def create(self, path, **fields):
        request(201, "POST", f"{self.url}/api/v1/{path}", auth=USER, json=fields)

    def submit(self, status, path, browser, **fields):
        request(status, "POST", self.url + path, browser, data=fields | {"_csrf": browser.cookies.get("_csrf")})

    def work(self, number):
        browser = requests.Session()
        request(200, "GET", f"{self.url}/user/login", browser)
        self.submit(303, "/user/login", browser, user_name=USER[0], password=USER[1])
        session = browser.cookies[COOKIE]
        assert self.cache.exists(f"session:{session}")
        page = request(200, "GET", f"{self.url}/alice/shop", browser).text
        assert f"<b>{PLANTED_COUNT}</b>" in page, "the number of commits is not from the cache"
        self.issues.append(f"issue {number}")
        self.submit(200, "/alice/shop/issues/new", browser, title=self.issues[-1])
        self.sessions[session] = number % 2 == 0
        if not self.sessions[session]:
            self.submit(200, "/user/logout", browser)

    def await_webhooks(self):
        """Each webhook passes through a queue."""
        until("every issue has reached the webhook", lambda: len(self.delivered) >= len(self.issues))

    def finish(self):
        self.await_webhooks()
        run([*GITEA, "manager", "flush-queues"], ENVIRONMENT)

    def verify(self):
        for session, is_logged_in in self.sessions.items():
            request(200 if is_logged_in else 303, "GET", f"{self.url}/user/settings", cookies={COOKIE: session})
        self.await_webhooks()
        assert sorted(self.delivered) == sorted(self.issues)
        admin = next(session for session, is_logged_in in self.sessions.items() if is_logged_in)
        queues = request(200, "GET", f"{self.url}/-/admin/monitor/queue", cookies={COOKIE: admin}).text
        assert re.search(r"<td>webhook_sender</td>\s*<td>redis</td>", queues), "the queue is not in the cache"


def settings(port, server):
    return f"""
        I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
        [server]
        HTTP_ADDR = 127.0.0.1
        HTTP_PORT = {port}
        DISABLE_SSH = true
        [database]
        DB_TYPE = sqlite3
        SQLITE_JOURNAL_MODE = WAL
        SQLITE_TIMEOUT = 60000
        [security]
        INSTALL_LOCK = true
        PASSWORD_HASH_ALGO = pbkdf2_v1
        [log]
        LEVEL = Warn
        [cron.update_checker]
        ENABLED = false
        [webhook]
        ALLOWED_HOST_LIST = loopback
        DELIVER_TIMEOUT = 60
        [cache]
        ADAPTER = redis
        HOST = {server.url(CACHE_DATABASE)}?{POOL}&prefix=cache:
        [session]
        PROVIDER = redis
        PROVIDER_CONFIG = {server.url(CACHE_DATABASE)}?{POOL}&prefix=session:
        [queue]
        TYPE = redis
        CONN_STR = {server.url(QUEUE_DATABASE)}?{POOL}
        [global_lock]
        SERVICE_TYPE = redis
        SERVICE_CONN_STR = {server.url(QUEUE_DATABASE)}?{POOL}
    """


drive(Gitea())

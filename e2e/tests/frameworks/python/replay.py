"""A client for programs that send the commands of a framework themselves. Unlike a library, it adds no commands and keeps the types
of replies apart: a status is a `str`, an error a `str` that begins with "-", and a bulk string is `bytes`."""

import select
import socket

from check import HOST, PORT


class Client:
    def __init__(self):
        self.connect()

    def connect(self):
        self.socket = socket.create_connection((HOST, PORT), timeout=20)
        self.replies = self.socket.makefile("rb")

    def __call__(self, *command):
        return self.pipeline(command)[0]

    def pipeline(self, *commands):
        # As pools do: a pod that stops closes its connections between two commands. No command is sent twice.
        if select.select([self.socket], [], [], 0)[0]:
            self.connect()
        self.socket.sendall(b"".join(map(encode, commands)))
        return [self.read() for _ in commands]

    def transaction(self, *commands):
        *queued, replies = self.pipeline(["MULTI"], *commands, ["EXEC"])
        expect(queued, ["OK"] + ["QUEUED"] * len(commands))
        return replies

    def scan(self, command, *options):
        """The strings of all pages. The cursor is kept in a double, as JavaScript and Lua do."""
        cursor = 0.0
        while True:
            text, page = self(*command, int(cursor), *options)
            cursor = float(text)
            expect(int(cursor), int(text))
            yield from page
            if not cursor:
                return

    def read(self):
        line = self.replies.readline().decode()
        text = line[1:-2]
        match line[:1]:
            case "+":
                return text
            case "-":
                return f"-{text}"
            case ":":
                return int(text)
            case "$" | "*" if text == "-1":
                return None
            case "$":
                return self.replies.read(int(text) + 2)[:-2]
            case "*":
                return [self.read() for _ in range(int(text))]
        raise ConnectionError(f"{line!r} instead of a reply")


def encode(command):
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in command]
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def expect(found, expected):
    assert found == expected, f"{found!r:.300} instead of {expected!r:.300}"

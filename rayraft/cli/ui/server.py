"""Serves the page on this machine's loopback address, and carries out what its buttons say."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Any, Final, Literal

import msgspec

from rayraft.errors import RayraftError

LOOPBACK: Final = "127.0.0.1"
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
KEY: Final = "X-Rayraft-Key"  # a header that no other site can send, nor knows what to send
MAX_BYTES: Final = 1 << 16  # of what a button says


class PageOrder(msgspec.Struct, frozen=True):
    """What a button of the page says: to try a job again that has failed, or to drop it."""

    group: str
    place: str
    order: Literal["retry", "drop"]
    id: str | None = None


class Server(ThreadingHTTPServer):
    """Serves the page at ``/`` and what ``state`` returns at ``/state``. A POST to ``/change`` is what a button says.

    1. Pages of other sites run in the same browser, so a request has to name this address as its host, and must not
       come from another site: a site's own name can be made to point here.
    2. Only who has got the page itself can change something: it has a key that is new each time this begins. Without
       ``change`` there is no key, and nothing can be changed.
    3. It listens on the loopback address alone.
    """

    daemon_threads = True

    def __init__(self, port: int, state: Callable[[], Any], change: Callable[[PageOrder], str] | None = None) -> None:
        """Raise OSError if the port is taken. Port 0 takes a free one."""
        super().__init__((LOOPBACK, port), Request)
        self.state = state
        self.change = change
        self.key = secrets.token_urlsafe(32) if change is not None else ""
        self.port: int = self.server_address[1]
        self.hosts = {f"{LOOPBACK}:{self.port}", f"localhost:{self.port}"}
        self.page = (files(__package__) / "page.html").read_bytes().replace(b"{{key}}", self.key.encode())

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.port}/"


class Request(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"
    timeout = 60

    def do_GET(self) -> None:
        if not self._is_own(anybody=self.path == "/"):
            self._answer(403, "text/plain", b"this page is only for this machine's own address\n")
        elif self.path == "/":
            self._answer(200, "text/html; charset=utf-8", self.server.page)
        elif self.path == "/state":
            self._answer(200, "application/json", json.dumps(self.server.state(), default=repr).encode())
        else:
            self._answer(404, "text/plain", b"there is only /\n")

    def do_POST(self) -> None:
        self.close_connection = True  # what a refused request has sent is not read
        server, key = self.server, self.headers.get(KEY, "")
        length = self.headers.get("Content-Length", "")
        if server.change is None or self.path != "/change":
            self._answer(405, "text/plain", b"nothing can be changed here\n")
        elif not self._is_own() or not secrets.compare_digest(key.encode(), server.key.encode()):
            self._answer(403, "text/plain", b"this page is of an earlier `rayraft ui`: load it again\n")
        elif not length.isdecimal() or int(length) > MAX_BYTES:
            self._answer(413, "text/plain", b"no button says so much\n")
        else:
            try:
                said = server.change(msgspec.json.decode(self.rfile.read(int(length)), type=PageOrder))
                self._answer(200, "text/plain; charset=utf-8", said.encode())
            except (msgspec.DecodeError, RayraftError) as error:
                self._answer(400, "text/plain; charset=utf-8", str(error).encode())

    def _is_own(self, *, anybody: bool = False) -> bool:
        """Return whether the page itself asks, or with ``anybody`` at least a browser that was sent here."""
        own = self.headers.get("Sec-Fetch-Site", "none") in ("none", "same-origin")
        return self.headers.get("Host") in self.server.hosts and (own or anybody)

    def _answer(self, code: int, kind: str, body: bytes) -> None:
        self.send_response(code)
        for name, value in {**HEADERS, "Content-Type": kind, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def handle_one_request(self) -> None:
        try:
            super().handle_one_request()
        except ConnectionError:  # the page was closed
            self.close_connection = True

    def log_message(self, *_: Any) -> None:
        """Print nothing: the page asks twice a second."""

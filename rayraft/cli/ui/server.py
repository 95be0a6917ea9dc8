"""Serves the web UI on the loopback address and handles its actions."""

import json
import secrets
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Annotated, Any, Final, Literal
from urllib.parse import parse_qsl

import msgspec

from rayraft.errors import CommandTimeout, RayraftError

LOOPBACK: Final = "127.0.0.1"
NO_QUORUM: Final = b"No quorum, or no reply in time; try again. A change that was sent may still take effect"
RESPONSE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
FORBIDDEN: Final = b"forbidden: open the URL that `rayraft ui` printed. Its key changes at every start\n"
MAX_BODY_BYTES: Final = 1 << 16  # maximum size of a request body


class JobAction(msgspec.Struct, frozen=True):
    """A request from the web UI to retry or drop a failed job. ``place`` is the job's queue or batch job."""

    group: str
    place: str
    order: Literal["retry", "drop"]
    id: str | None = None  # from the job's row, or None to retry all


class CancelAction(msgspec.Struct, frozen=True):
    """A request to cancel a workflow run. ``id`` is its name as a JSON string, which any name survives."""

    group: str
    id: str
    terminate: bool = False


class RetryAction(msgspec.Struct, frozen=True):
    """A request to retry a failed workflow run. ``id`` is as in `CancelAction`."""

    group: str
    id: str


class JobQuery(msgspec.Struct, frozen=True):
    """A request for the payload of a failed job."""

    group: str
    place: str
    id: str


class RunsQuery(msgspec.Struct, frozen=True):
    """A request for the runs whose names start with ``prefix``."""

    group: str
    prefix: str = ""
    unfinished: bool = False


class StepsQuery(msgspec.Struct, frozen=True):
    """A request for a run's steps from the index ``start``, by default for the latest ones."""

    group: str
    id: str
    start: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)] | None = None


ACTIONS: Final = {"/change": JobAction, "/cancel": CancelAction, "/retry": RetryAction}
QUERIES: Final = {"/job": JobQuery, "/runs": RunsQuery, "/steps": StepsQuery}


def _describe_error(error: Exception) -> bytes:
    """A timeout's own advice is for programs."""
    return NO_QUORUM if isinstance(error, CommandTimeout) else str(error).encode()


class Server(ThreadingHTTPServer):
    """Serves, below `url`, the page and the result of ``state`` at ``state``, and handles `QUERIES` and `ACTIONS`.

    1. Other users of the machine can reach the port. Every path therefore starts with a key that is new on each start.
    2. Other sites run in the same browser, and DNS rebinding can point their names here. A request must therefore carry
       this server's address in its Host header and must not be cross-site.
    3. The server listens only on the loopback address.
    """

    daemon_threads = True

    def __init__(
        self,
        port: int,
        state: Callable[[], Any],
        change: Callable[[Any], str] | None = None,
        query: Callable[[Any], Any] | None = None,
    ) -> None:
        """Raises OSError if the port is in use. Port 0 picks a free one. Without ``change``, the UI is read-only."""
        super().__init__((LOOPBACK, port), RequestHandler)
        self.get_ui_state = state
        self.apply_action, self.answer_query = change, query
        self.key = secrets.token_hex(16)
        self.port: int = self.server_address[1]
        self.allowed_hosts = {f"{LOOPBACK}:{self.port}", f"localhost:{self.port}"}
        page = (files(__package__) / "page.html").read_bytes()
        self.page_html = page.replace(b"{{access}}", b"read" if change is None else b"change")

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.port}/{self.key}/"


class RequestHandler(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"
    timeout = 60

    def do_GET(self) -> None:
        path = self._path_after_key()
        if path is None or not self._is_same_origin(allow_cross_site=path == "/"):
            self._respond(403, "text/plain", FORBIDDEN)
        elif path == "/":
            self._respond(200, "text/html; charset=utf-8", self.server.page_html)
        elif path == "/state":
            self._respond(200, "application/json", json.dumps(self.server.get_ui_state(), default=repr).encode())
        elif (parts := path.partition("?"))[0] in QUERIES and self.server.answer_query is not None:
            try:
                query = msgspec.convert(dict(parse_qsl(parts[2])), QUERIES[parts[0]], strict=False)
                self._respond(200, "application/json", json.dumps(self.server.answer_query(query)).encode())
            except (msgspec.DecodeError, RayraftError) as error:
                self._respond(400, "text/plain; charset=utf-8", _describe_error(error))
        else:
            self._respond(
                404, "text/plain", b"not found: open the URL that `rayraft ui` printed, with its final slash\n"
            )

    def do_POST(self) -> None:
        self.close_connection = True  # the body of a rejected request is not read
        server, path = self.server, self._path_after_key()
        length = self.headers.get("Content-Length", "")
        if path is None or not self._is_same_origin():
            self._respond(403, "text/plain", FORBIDDEN)
        elif server.apply_action is None or path not in ACTIONS:
            self._respond(405, "text/plain", b"changes are not allowed here\n")
        elif not length.isdecimal() or int(length) > MAX_BODY_BYTES:
            self._respond(413, "text/plain", b"the request is too large or has no Content-Length\n")
        else:
            try:
                result = server.apply_action(msgspec.json.decode(self.rfile.read(int(length)), type=ACTIONS[path]))
                self._respond(200, "text/plain; charset=utf-8", result.encode())
            except (msgspec.DecodeError, RayraftError) as error:
                self._respond(400, "text/plain; charset=utf-8", _describe_error(error))

    def _path_after_key(self) -> str | None:
        """Return the rest of the path, or None if it does not start with the key."""
        key, slash, rest = self.path.removeprefix("/").partition("/")
        return slash + rest if secrets.compare_digest(key.encode(), self.server.key.encode()) else None

    def _is_same_origin(self, *, allow_cross_site: bool = False) -> bool:
        """Return whether the request is same-origin. With ``allow_cross_site``, only the Host header must match."""
        own = self.headers.get("Sec-Fetch-Site", "none") in ("none", "same-origin")
        return self.headers.get("Host") in self.server.allowed_hosts and (own or allow_cross_site)

    def _respond(self, code: int, content_type: str, body: bytes) -> None:
        self.send_response(code)
        for name, value in {**RESPONSE_HEADERS, "Content-Type": content_type, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def handle_one_request(self) -> None:
        try:
            super().handle_one_request()
        except ConnectionError:  # the page was closed
            self.close_connection = True

    def log_message(self, *_: Any) -> None:
        """Suppress the access log, because the page polls twice per second."""

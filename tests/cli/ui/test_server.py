"""The page answers this machine's own browser, and no page of another site."""

import http.client
import json
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rayraft.cli.ui import _opened_in_browser
from rayraft.cli.ui.server import MAX_BODY_BYTES, CancelAction, JobAction, Server
from rayraft.errors import NoSuchGroup

Answer = tuple[int, dict[str, str], bytes]


@pytest.fixture
def server() -> Iterator[Server]:
    with Server(0, lambda: {"groups": ["</script>"], "error": ValueError("a")}) as found:
        thread = threading.Thread(target=found.serve_forever, args=(0.01,))
        thread.start()
        yield found
        found.shutdown()
        thread.join()


@pytest.fixture
def changing() -> Iterator[tuple[Server, list[JobAction]]]:
    """A page with buttons, and what they have done."""
    done: list[JobAction] = []

    def change(wish: JobAction) -> str:
        if wish.group == "gone":
            raise NoSuchGroup("it does not run any more")
        done.append(wish)
        return "<b> begins again"

    with Server(0, dict, change) as found:
        threading.Thread(target=found.serve_forever, args=(0.01,), daemon=True).start()
        yield found, done
        found.shutdown()


def ask(
    server: Server,
    path: str,
    host: str | None = None,
    method: str = "GET",
    body: bytes | None = None,
    prefix: str | None = None,
    **headers: str,
) -> Answer:
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=30)
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    prefix = f"/{server.key}" if prefix is None else prefix
    connection.request(method, prefix + path, body, headers={"Host": host or f"localhost:{server.port}", **named})
    answer = connection.getresponse()
    found = answer.status, dict(answer.getheaders()), answer.read()
    connection.close()
    return found


def test_server_serves_the_html_page_and_the_json_state(server: Server) -> None:
    code, headers, page = ask(server, "/")
    assert (code, headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert b"<title>rayraft</title>" in page
    code, headers, state = ask(server, "/state", Sec_Fetch_Site="same-origin")
    assert (code, headers["Content-Type"]) == (200, "application/json")
    assert json.loads(state) == {"groups": ["</script>"], "error": "ValueError('a')"}
    assert ask(server, "/../identity")[0] == 404


def test_cross_site_requests_and_foreign_host_headers_get_403(server: Server) -> None:
    """A browser sends the name of the site as host, also if that name was made to point here."""
    for host in ("example.org", f"example.org:{server.port}", "127.0.0.1", f"127.0.0.1:{server.port + 1}", ""):
        assert ask(server, "/state", host=host or " ")[0] == 403
    for site in ("cross-site", "same-site"):
        code, headers, body = ask(server, "/state", Sec_Fetch_Site=site)
        assert (code, b"groups" in body) == (403, False)
        assert not [name for name in headers if name.lower().startswith("access-control")]
    assert ask(server, "/state")[1]["Cross-Origin-Resource-Policy"] == "same-origin"


@pytest.mark.parametrize("path", ["/", "/state", "/runs?group=a", "/steps?group=a&id=x"])
def test_every_request_needs_the_key_of_the_url(server: Server, path: str) -> None:
    server.answer_query = repr
    assert server.url == f"http://127.0.0.1:{server.port}/{server.key}/"
    assert ask(server, path)[0] == 200
    for prefix in ("", "/", f"/{server.key[:-1]}", f"/{server.key}0"):
        code, _, body = ask(server, path, prefix=prefix)
        assert (code, server.key.encode() in body) == (403, False)


def test_key_reaches_the_browser_in_a_private_file(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    with _opened_in_browser(server.url):
        file = Path(opened[0].removeprefix("file://"))
        assert server.key not in opened[0]
        assert server.url in file.read_text()
        assert file.stat().st_mode & 0o077 == 0
    assert not file.exists()


def test_read_only_server_rejects_modifying_requests(server: Server) -> None:
    assert b'name="access" content="read"' in ask(server, "/")[2]
    assert ask(server, "/change", method="POST")[0] == 405
    for method in ("PUT", "DELETE", "OPTIONS"):
        assert ask(server, "/state", method=method)[0] == 501


def test_job_action_requires_the_key_and_same_origin(changing: tuple[Server, list[JobAction]]) -> None:
    server, done = changing
    assert b'name="access" content="change"' in ask(server, "/")[2]
    wish = b'{"group": "coord", "place": "queue/mail", "order": "retry", "id": "\'<b>\'"}'
    site = f"localhost:{server.port}"
    for headers in (
        {"prefix": ""},
        {"prefix": f"/x{server.key[1:]}"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
        {"host": "example.org"},
    ):
        assert ask(server, "/change", method="POST", body=wish, **{"host": site, **headers})[0] == 403
    assert ask(server, "/state", method="POST", body=wish)[0] == 405
    assert ask(server, "/change")[0] == 404, "a GET changes nothing"
    assert ask(server, "/change", method="OPTIONS")[0] == 501, "so a browser sends no header of another site"
    assert done == []
    code, headers, said = ask(server, "/change", method="POST", body=wish, Sec_Fetch_Site="same-origin")
    assert (code, headers["Content-Type"], said) == (200, "text/plain; charset=utf-8", b"<b> begins again")
    assert done == [JobAction("coord", "queue/mail", "retry", "'<b>'")]


@pytest.mark.parametrize(
    ("wish", "code"),
    [
        (b"", 400),
        (b"[]", 400),
        (b'{"group": "coord", "place": "queue/mail", "order": "shutdown"}', 400),
        (b'{"group": "gone", "place": "queue/mail", "order": "drop"}', 400),
        (b" " * (MAX_BODY_BYTES + 1), 413),
    ],
)
def test_invalid_or_oversized_action_request_is_rejected(
    changing: tuple[Server, list[JobAction]], wish: bytes, code: int
) -> None:
    server, done = changing
    assert ask(server, "/change", method="POST", body=wish)[0] == code
    assert done == []


def test_cancelling_a_workflow_run_requires_the_key(changing: tuple[Server, list[Any]]) -> None:
    server, done = changing
    action = json.dumps({"group": "coord", "id": json.dumps("a\ud800")}).encode()
    assert ask(server, "/cancel", method="POST", body=action, prefix="")[0] == 403
    assert ask(server, "/cancel", method="POST", body=action)[0] == 200
    assert done == [CancelAction("coord", json.dumps("a\ud800"))]


def test_invalid_or_cross_site_queries_are_rejected(server: Server) -> None:
    server.answer_query = repr
    assert b"StepsQuery(group='a&b', id='x', start=3)" in ask(server, "/steps?group=a%26b&id=x&start=3")[2]
    assert b"prefix='', unfinished=True" in ask(server, "/runs?group=a&prefix=&unfinished=true")[2]
    for path in ("/steps", "/steps?group=a&id=x&start=-1", "/runs?group=a&unfinished=perhaps"):
        assert ask(server, path)[0] == 400
    assert ask(server, "/runs?group=a", Sec_Fetch_Site="cross-site")[0] == 403


def test_page_loads_no_external_resources_and_avoids_inner_html_and_eval(server: Server) -> None:
    page = server.page_html.decode()
    assert set(re.findall(r"https?://[^\"]+", page)) == {"http://www.w3.org/2000/svg"}, "a name, not an address"
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\b", page)

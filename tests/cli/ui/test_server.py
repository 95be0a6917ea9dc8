"""The page answers this machine's own browser, and no page of another site."""

from __future__ import annotations

import http.client
import json
import re
import threading
from collections.abc import Iterator
from typing import Any

import pytest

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
    server: Server, path: str, host: str | None = None, method: str = "GET", body: bytes | None = None, **headers: str
) -> Answer:
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=30)
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request(method, path, body, headers={"Host": host or f"localhost:{server.port}", **named})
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


def test_read_only_server_rejects_modifying_requests(server: Server) -> None:
    assert server.csrf_token == ""
    assert ask(server, "/change", method="POST", X_Rayraft_Key="")[0] == 405
    for method in ("PUT", "DELETE", "OPTIONS"):
        assert ask(server, "/state", method=method)[0] == 501


def test_job_action_requires_the_csrf_token_and_same_origin(changing: tuple[Server, list[JobAction]]) -> None:
    server, done = changing
    found = re.search(r'<meta name="key" content="([^"]+)">', ask(server, "/")[2].decode())
    assert found is not None
    key, wish = found[1], b'{"group": "coord", "place": "queue/mail", "order": "retry", "id": "\'<b>\'"}'
    site = f"localhost:{server.port}"
    for headers in (
        {},
        {"X_Rayraft_Key": ("y" if key[0] == "x" else "x") + key[1:]},
        {"X_Rayraft_Key": key, "Sec_Fetch_Site": "cross-site"},
        {"X_Rayraft_Key": key, "Sec_Fetch_Site": "same-site"},
        {"X_Rayraft_Key": key, "host": "example.org"},
    ):
        assert ask(server, "/change", method="POST", body=wish, **{"host": site, **headers})[0] == 403
    assert ask(server, "/state", method="POST", body=wish, X_Rayraft_Key=key)[0] == 405
    assert ask(server, "/change", X_Rayraft_Key=key)[0] == 404, "a GET changes nothing"
    assert ask(server, "/change", method="OPTIONS")[0] == 501, "so a browser sends no header of another site"
    assert done == []
    code, headers, said = ask(
        server, "/change", method="POST", body=wish, X_Rayraft_Key=key, Sec_Fetch_Site="same-origin"
    )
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
    assert ask(server, "/change", method="POST", body=wish, X_Rayraft_Key=server.csrf_token)[0] == code
    assert done == []


def test_cancelling_a_workflow_run_requires_the_csrf_token(changing: tuple[Server, list[Any]]) -> None:
    server, done = changing
    action = json.dumps({"group": "coord", "id": json.dumps("a\ud800")}).encode()
    assert ask(server, "/cancel", method="POST", body=action)[0] == 403
    assert ask(server, "/cancel", method="POST", body=action, X_Rayraft_Key=server.csrf_token)[0] == 200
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

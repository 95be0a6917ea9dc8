"""An operator uses the page with a mouse or a keyboard, in a real browser, on a coordinator without Ray."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.cli.ui import jobs, polling
from rayraft.cli.ui.server import Server
from rayraft.cli.ui.shards import with_sharded_objects
from rayraft.errors import ClientClosed
from rayraft.machine.sharding.reshard_request import REFUSED, RUNNING, ReshardRequest
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.spec import NodeState
from rayraft.workflows.engine import worker
from tests.cli.support import replica, report
from tests.cli.ui.browser import Browser
from tests.cli.ui.test_jobs import Letter, fail, failed_queue, failed_run
from tests.cli.ui.test_page import group
from tests.support import until

pytestmark = pytest.mark.long


class Backend:
    """The server's view of the coordinator and of other groups. Actions wait while ``responds`` is clear."""

    def __init__(self, coord: rayraft.Handle) -> None:
        self._coord = coord
        self.others: list[dict[str, Any]] = [group("kv")]
        self.troubles: list[dict[str, Any]] = []
        self.actions: list[Any] = []
        self.overrides: dict[str, Any] = {}  # of the coordinator's fields
        self.elapsed = 0.0  # since the coordinator was read
        self.error: Exception | None = None
        self.responds = threading.Event()
        self.responds.set()
        self.server = Server(0, self._state, self._change, lambda query: polling.look_up(coord, query))

    def _state(self) -> dict[str, Any]:
        try:
            own = group("coord", troubles=self.troubles, **polling._fetch_coordinator_state(self._coord))
            own |= self.overrides
        except ClientClosed:
            raise ConnectionError("the test has ended") from None
        now = own["places_at"] + self.elapsed
        return {"time": now, "error": "", "groups": with_sharded_objects([own, *self.others])}

    def _change(self, action: Any) -> str:
        self.actions.append(action)
        self.responds.wait()
        if self.error is not None:
            raise self.error
        return polling.perform(self._coord, action)


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    opened = Browser(tmp_path_factory.mktemp("profile"))
    yield opened
    opened.close()


@pytest.fixture
def backend(coord: rayraft.Handle, browser: Browser) -> Iterator[Backend]:
    found = Backend(coord)
    with found.server as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield found
        found.responds.set()
        browser.call("Page.navigate", url="about:blank")
        server.shutdown()


def test_repeated_clicks_retry_one_job_once(coord: rayraft.Handle, backend: Backend, browser: Browser) -> None:
    queue = failed_queue(coord, "abc")
    browser.open(backend.server.url)
    backend.responds.clear()
    browser.click(*(spot := browser.locate("Retry", "a")))
    assert "Working…" in browser.row_at(*spot)
    browser.click(*spot)
    backend.responds.set()
    browser.wait_for("a requeued", "tr.departed")
    browser.click(*spot)
    assert "a requeued" in browser.row_at(*spot)
    assert (len(backend.actions), [each.id for each in queue.failed()]) == (1, ["b", "c"])


@pytest.mark.parametrize(("width", "height"), [(1280, 1600), (390, 700)])
def test_button_stays_under_the_pointer_while_the_page_changes(
    coord: rayraft.Handle, backend: Backend, browser: Browser, width: int, height: int
) -> None:
    queue = failed_queue(coord, "abc")
    trouble = {"nodes": [2], "text": "its disk is full"}
    backend.troubles = [trouble] * 3
    browser.open(backend.server.url, width, height)
    browser.point_at(*(spot := browser.locate("Drop", "b")))
    queue.cancel("a")
    browser.wait_for("no longer listed")
    for count in (0, 6):
        backend.troubles = [trouble] * count
        until(lambda count=count: browser.text().count("its disk is full") == count)
        assert browser.locate("Drop", "b") == pytest.approx(spot, abs=1)
    browser.click(*spot)
    browser.wait_for("b dropped")
    assert browser.questions == ["Drop b from queue/mail? It will never be processed."]
    assert [each.id for each in queue.failed()] == ["c"]


def test_job_is_read_and_dropped_with_the_keyboard(coord: rayraft.Handle, backend: Backend, browser: Browser) -> None:
    error = f"502 from https://example.org/{'x' * 200}\n<html>\n<b>Bad gateway</b>\n</html>"
    queue = failed_queue(coord, "a", Letter("<i>ann"), error)
    browser.open(backend.server.url)
    assert "OSError: 502 from" in browser.text("#failed-jobs")
    assert browser.evaluate("[...document.querySelectorAll('.scroll')].every(it => it.scrollWidth <= it.clientWidth)")
    browser.tab_to("View")
    browser.press("Enter")
    browser.wait_for("Letter(to='<i>ann', stamp=0)", "dialog")
    assert error in browser.text("dialog")
    browser.press("Escape")
    until(lambda: browser.text(":focus") == "View")
    browser.tab_to("Drop")
    browser.evaluate("jobDialog.dispatchEvent(new Event('close'))")  # a busy browser delivers it this late
    browser.press("Enter")
    browser.wait_for("a dropped", "tr.departed")
    assert (browser.text(":focus"), queue.failed()) == ("Drop", [])


def test_retry_all_asks_first_and_admits_to_unlisted_jobs(
    coord: rayraft.Handle, backend: Backend, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "MAX_FAILED_JOBS", 2)
    queue = failed_queue(coord, "abc")
    browser.open(backend.server.url)
    assert "More jobs have failed in queue/mail" in browser.text()
    for browser.agrees in (False, True):
        browser.click(*browser.locate("Retry all"))
    browser.wait_for("3 retried")
    assert browser.questions == ["Retry all failed jobs in queue/mail, including those that are not listed?"] * 2
    assert (len(backend.actions), queue.qsize()) == (1, 3)
    fail(queue)
    browser.wait_for("never", "#failed-jobs tr:not(.departed) .bad")


def test_error_appears_beside_its_button_only(coord: rayraft.Handle, backend: Backend, browser: Browser) -> None:
    failed_queue(coord, "a")
    backend.error = rayraft.NoQuorum("coord has no leader")
    browser.open(backend.server.url, height=400)
    browser.click(*(spot := browser.locate("Drop", "a")))
    until(lambda: "coord has no leader" in browser.row_at(*spot))
    browser.click(*browser.locate("kv"))
    assert (browser.text("h2"), "coord has no leader" in browser.text("main")) == ("kv", False)


def test_filtered_run_is_retried_from_its_row(coord: rayraft.Handle, backend: Backend, browser: Browser) -> None:
    first, last = failed_run(coord, "first"), failed_run(coord, "last")
    browser.open(backend.server.url)
    browser.evaluate("document.querySelector('input[type=search]').focus()")
    browser.call("Input.insertText", text="la")
    browser.evaluate("document.activeElement.select()")
    until(lambda: "last" in (text := browser.text("#run-list")) and "first" not in text)
    assert browser.text("#connection").startswith("live")
    browser.tab_to("Retry")
    browser.press("Enter")
    browser.wait_for("'last' will resume when a client requests its result", "#run-list")
    assert (first.status()["state"], last.status()["state"]) == ("failed", "left")


def approved() -> Any:
    return rayraft.receive()


def test_run_is_cancelled_and_then_terminated(
    coord: rayraft.Handle, backend: Backend, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.workflows.engine.suspension.SUSPEND_AFTER_SECONDS", 0.0)
    run = rayraft.Flow(coord, "order", approved).start()
    worker.execute_run(worker.take_run_from_shared_pool(coord, 30))
    browser.open(backend.server.url)
    browser.tab_to("Steps")
    browser.press("Enter")
    browser.wait_for("Waits for a message", "#run")
    browser.tab_to("Close")
    browser.press("Enter")
    browser.tab_to("Cancel")
    browser.press("Enter")
    browser.wait_for("'order' cancelled", "#run-list")
    browser.click(*browser.locate("Terminate", "order"))
    browser.wait_for("'order' terminated", "#run-list")
    assert browser.questions[1:] == ["Terminate order and its children? Their cleanup is aborted."]
    assert not run.status()["cleaning_up"]


def test_url_never_shows_another_group(backend: Backend, browser: Browser) -> None:
    browser.open(backend.server.url + "#kv")
    backend.others = []
    browser.wait_for("kv is not running", "main")
    for name in ("payments", "100%"):
        browser.evaluate(f"location.hash = '{name}'")
        browser.wait_for(f"{name} is not running", "main")
    assert "is the leader" not in browser.text()


def test_sharded_object_shows_its_reshard_its_archive_and_its_shards(backend: Backend, browser: Browser) -> None:
    reshard, archive = [{"text": "2 to <4> shards", "level": "warn"}], [{"text": "uploads fail", "level": "bad"}]
    lost = {"leaving": {"a": "lost"}, "machine_problems": [{"text": "machine a is lost", "level": "bad"}]}
    lost |= {"switch_off_question": "", "switch_off": []}
    backend.others = [group("wide#0", reshard=reshard), group("wide#1", archive=archive, **lost)]
    browser.open(backend.server.url + "#wide")
    for text in ("Shards available: 2 of 2", "2 to <4> shards", "wide#1: uploads fail", "at risk (a lost)"):
        assert text in browser.text()
    browser.tab_to("wide#1 at risk (a lost)")
    browser.press("Enter")
    assert (browser.text("h2"), browser.evaluate("location.hash")) == ("wide#1", "#wide%231")
    assert "machine a is lost" in browser.text("main")


@pytest.mark.parametrize(
    ("target", "state", "joined", "expected"),
    [
        (3, RUNNING, 0, ("healthy", "starting")),
        (3, RUNNING, 2, ("healthy", "starting")),
        (3, RUNNING, 3, ("unavailable", "0 of 0 nodes running")),
        (2, RUNNING, 3, ("unavailable", "0 of 0 nodes running")),
        (2, RUNNING, 2, ("healthy", "shutting down")),  # rolled back
        (3, REFUSED, 2, ("healthy", "shutting down")),
    ],
)
def test_shard_without_a_leader_is_an_outage_only_if_it_holds_keys(
    backend: Backend, browser: Browser, target: int, state: str, joined: int, expected: tuple[str, str]
) -> None:
    request = ReshardRequest(id="r", cluster_id="", shards=target, previous=2, state=state)
    leader = replace(replica("leader", 9, 9), reshard=request.encode(), joined_shards=joined)
    first = GroupStatus(
        {1: replace(report(1, NodeState.RUNNING, None, leader), identity=SimpleNamespace(cluster_id=""))}
    )
    shards = [group("wide#0"), group("wide#1"), group("wide#2", leader=None, nodes=[])]
    backend.others = [shard | {"transition": first.shard_transition(number)} for number, shard in enumerate(shards)]
    browser.open(backend.server.url + "#wide")
    health, shard_state = expected
    assert browser.text("nav [aria-pressed=true]") == f"wide {health}"
    assert shard_state in browser.text("tbody tr:last-child")
    assert ("unavailable" in browser.text()) is (health == "unavailable")


def test_job_that_keeps_failing_has_one_row_and_a_payload(
    coord: rayraft.Handle, backend: Backend, browser: Browser
) -> None:
    queue = failed_queue(coord, "a")
    backend.overrides = jobs.failed_job_fields(coord)
    browser.open(backend.server.url)
    browser.point_at(*(spot := browser.locate("View", "a")))
    queue.retry("a")
    fail(queue, "no ink")
    browser.click(*spot)
    browser.wait_for("'letter'", "dialog")
    backend.overrides = {}
    browser.wait_for("no ink", "#failed-jobs")
    assert browser.evaluate("document.querySelectorAll('#failed-jobs tbody tr').length") == 1


def test_next_retry_counts_down_while_the_log_stands_still(
    coord: rayraft.Handle, backend: Backend, browser: Browser
) -> None:
    failed_queue(coord, "a")
    [job] = jobs.failed_job_fields(coord)["failed"]
    backend.overrides = {"failed": [job | {"backoff": 30.0}], "places_at": 100.0}
    browser.open(backend.server.url)
    browser.wait_for("in 30 s", "#failed-jobs")
    backend.overrides = backend.overrides | {"places_at": 104.0}
    browser.wait_for("in 26 s", "#failed-jobs")
    backend.elapsed = 1.0
    browser.wait_for("in 25 s", "#failed-jobs")


FAMILY = "👩\u200d👩\u200d👧"


@pytest.mark.parametrize(
    ("error", "summary"),
    [
        (OSError("\x1b[36mray\x1b[0m\r\nmore"), "OSError: ray …"),
        (OSError("a\tb\u200cc \u202e<b>"), "OSError: a\tb\u200cc \\u202e<b>"),
        (OSError("x" * 90 + FAMILY * 2), "OSError: " + "x" * 90 + FAMILY + " …"),
        (ExceptionGroup("both", [KeyError(1), OSError()]), "ExceptionGroup: both (2 sub-exceptions) …"),
    ],
    ids=["colors", "joiners", "cut", "group"],
)
def test_failed_part_has_a_readable_error_and_is_retried(
    coord: rayraft.Handle, backend: Backend, browser: Browser, error: Exception, summary: str
) -> None:
    parts = rayraft.Progress(coord, "post", items=["ann"], attempts=1)
    with pytest.raises(type(error)), parts.take():
        raise error
    browser.open(backend.server.url)
    browser.wait_for("ann", "#failed-jobs")
    assert browser.evaluate("document.querySelector('[data-header=\"last error\"]').textContent") == summary
    browser.click(*browser.locate("Retry", "ann"))
    browser.wait_for("ann requeued")


def test_timeout_gives_advice_for_an_operator(coord: rayraft.Handle, backend: Backend, browser: Browser) -> None:
    failed_queue(coord, "a")
    backend.error = rayraft.CommandTimeout("call result() again", outcome_known=False)
    browser.open(backend.server.url)
    browser.click(*browser.locate("Drop", "a"))
    browser.wait_for("No quorum", "#failed-jobs")
    assert "result()" not in browser.text()


def test_failed_run_is_listed_once_with_its_whole_name(
    coord: rayraft.Handle, backend: Backend, browser: Browser
) -> None:
    failed_run(coord, "invoice-2026-10-customer-00042")
    browser.open(backend.server.url)
    lines = "(it => (it.selectNodeContents(document.querySelector('.run-name')), it.getClientRects()))(new Range())"
    assert browser.evaluate(f"{lines}.length") == 1
    assert browser.evaluate("[...document.querySelectorAll('.scroll')].every(it => it.scrollWidth <= it.clientWidth)")
    assert "OSError: no route" in browser.text("#run-list")
    assert "Failed jobs" not in browser.text()


def test_open_tab_learns_of_a_new_key(backend: Backend, browser: Browser) -> None:
    browser.open(backend.server.url)
    backend.server.key = "another"
    browser.wait_for("new key", "#connection")

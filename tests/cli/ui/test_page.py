"""What the page makes of the state that it gets, in a real browser."""

import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from rayraft.cli.ui.server import CancelAction, Server
from rayraft.cli.ui.shards import with_sharded_objects
from rayraft.machine.statistics.record import MethodStats
from tests.cli.ui.browser import shown

pytestmark = pytest.mark.long


def group(name: str = "kv", **parts: Any) -> dict[str, Any]:
    nodes = [
        {"node": node, "state": "running", "well": True, "lag": 0, "memory": 1, "disk": 1, "machine": "a"}
        for node in (1, 2, 3)
    ]
    empty: dict[str, Any] = {"steps": [], "troubles": [], "points": [], "events": [], "places": None, "failed": []}
    return {"name": name, "leader": 1, "nodes": nodes, "runs": [], **empty, **parts}


@pytest.fixture
def body(tmp_path: Path) -> Iterator[Callable[..., str]]:
    """Return a function that gives the page for groups, which it gets so many times; without its script."""

    def show(*groups: dict[str, Any], answers: int = 1000, milliseconds: int = 1000, buttons: bool = True) -> str:
        left = iter(range(answers))

        def view() -> Any:
            if next(left, None) is None:
                raise ConnectionError("the program has ended")
            return {"time": 100.0, "error": "", "groups": with_sharded_objects(groups)}

        with Server(0, view, str if buttons else None) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            page = shown(server.url, tmp_path, milliseconds)
            server.shutdown()
        return page.partition("<script>")[0]

    return show


def test_methods_are_listed_as_text(body: Callable[..., str]) -> None:
    stats = MethodStats(calls=1200, total_seconds=3.0, longest_seconds=0.25)
    page = body(group(methods=[asdict(stats) | {"method": "<i>", "candidate": True}]))
    for text in (">&lt;i&gt; (candidate for @rayraft.query)<", ">1,200<", ">250 ms<"):
        assert text in page


def test_failed_job_is_html_escaped_and_has_retry_and_drop_buttons(body: Callable[..., str]) -> None:
    job = {
        "place": "queue/mail",
        "id": "'<i>'",
        "shown": "<i>",
        "failures": 1,
        "error": "<b>",
        "worker": "w",
        "backoff": None,
    }
    page = body(group(failed=[job]))
    for text in (
        "&lt;i&gt;",
        "&lt;b&gt;",
        ">Retry</button>",
        ">Drop</button>",
        ">Retry all in queue/mail</button>",
    ):
        assert text in page
    page = body(group(failed=[job]), buttons=False)
    assert re.findall(r">([^<]*)</button>", page.partition("<main")[2]) == ["View"]
    assert ">read-only<" in page


@pytest.mark.parametrize("answers", [1, 1000])
def test_page_marks_its_data_as_stale_when_the_server_stops_responding(answers: int, body: Callable[..., str]) -> None:
    page = body(group(), answers=answers, milliseconds=6000)
    assert "Node 1 is the leader." in page
    assert ("this data is stale" in page) == (answers == 1)
    assert ('class="stale"' in page) == (answers == 1)
    assert (">healthy<" in page) == (answers != 1)


def test_group_tab_shows_healthy_only_if_all_nodes_are_healthy(body: Callable[..., str]) -> None:
    down = [node | {"well": node["node"] != 3} for node in group()["nodes"]]
    page = body(
        group("idle"),
        group("lame", nodes=down),
        group("lost", leader=None),
        group("wide#0"),
        group("wide#1", nodes=down),
    )
    for tab in (
        '<strong>idle </strong><span class="good">healthy</span>',
        '<strong>lame </strong><span class="warn">degraded (node 3)</span>',
        '<strong>lost </strong><span class="bad">unavailable</span>',
        '<strong>wide </strong><span class="warn">degraded (wide#1)</span>',
    ):
        assert tab in page


def test_group_on_a_draining_machine_is_not_healthy(body: Callable[..., str]) -> None:
    machines = {
        "leaving": {"a": "draining"},
        "machine_problems": [{"text": "machine <a> is draining", "level": "warn"}],
        "switch_off_question": "may I switch off one machine?",
        "switch_off": [{"text": "a: no", "level": "warn"}],
    }
    page = body(group(**machines))
    assert "healthy" not in page
    for text in ("at risk (a draining)", ">a (draining)</td>", "machine &lt;a&gt; is draining", ">a: no</p>"):
        assert text in page


def test_numbers_are_formatted_with_units_and_without_scientific_notation(body: Callable[..., str]) -> None:
    idle = [[90.0, 0.0, 0.0, None, None], [91.0, 0.0, 0.0, None, None]]
    page = body(group(points=idle))
    assert "peak 0/s in 60 s" in page
    assert "Dashed lines" not in page
    busy = [[90.0, 1234.5, 1.0, 0.9999, 5000.0]]
    nodes = [group()["nodes"][0] | {"memory": 1023 << 20}]
    event = {"time": 90.0, "nodes": [1], "what": "node 1 leads, in term 1", "of_group": True}
    page = body(group(points=busy, nodes=nodes, events=[event]))
    for figure in ("peak 1,235/s in", "≈ 1,000 ms", "83.3 min", "1,023 MiB", "Dashed lines are events"):
        assert figure in page
    assert "e+" not in page.partition("<main")[2]


def test_every_chart_has_axes_with_ticks_and_units(body: Callable[..., str]) -> None:
    breakdown = [{"who": "leader", "steps": [["fsync", 0.0004], ["apply", 0.0001]]}]
    page = body(group(points=[[90.0, 1234.5, 1.0, 0.002, 0.017]], steps=breakdown))
    time_axis = ["now", "15 s", "30 s", "45 s", "60 s", "time ago"]
    assert [re.findall(r"<text[^>]*>([^<]*)", plot) for plot in page.split('class="plot')[1:]] == [
        ["0/s", "500/s", "1K/s", "1.5K/s", *time_axis],
        ["0 ms", "5 ms", "10 ms", "15 ms", "20 ms", *time_axis],
        ["0 ms", "0.2 ms", "0.4 ms", "0.6 ms"],
    ]


def test_workflow_runs_are_shown_with_their_state_and_current_step(body: Callable[..., str]) -> None:
    run = {
        "run": "<i>",
        "state": "working",
        "since": 40.0,
        "until": None,
        "steps": 7,
        "at": "fetch('a')",
        "who": "m/17/x",
    }
    page = body(group(runs=[run | {"id": "a"}, {**run, "id": "b", "state": "resting", "until": 5000.0}]))
    for text in ("&lt;i&gt;", "working", "60.0 s", "fetch('a')", "m/17/x", "until 01/01/1970"):
        assert text in page


def test_stuck_workflow_shows_html_escaped_steps_and_can_be_cancelled(tmp_path: Path) -> None:
    run = {"run": "a\u202eb", "id": '"a"', "state": "working", "since": 40.0, "until": None, "steps": 1, "at": ""}
    run |= {"who": "", "waits": [["a message", None]], "warning": "call continue_as_new"}
    step = {"number": 1, "step": "load()", "at": 50.0, "result": "'<b>'", "error": None, "attempt": 1}
    retry = {**step, "number": None, "result": None, "error": "OSError: <i>", "attempt": 3, "next_retry": 43200.0}
    steps = {**run, "completed": [step], "in_flight": [retry], "step_count": 1, "doing": [], "traceback": ""}
    state = {"time": 100.0, "error": "", "groups": [group(runs=[run])]}
    actions: list[Any] = []
    with Server(0, lambda: state, lambda action: actions.append(action) or "", lambda _: steps) as server:  # type: ignore[func-returns-value]
        server.page_html += b"""<script>
            confirm = () => true;
            const clicks = ['steps "a"', 'details cancel "a"'];
            setInterval(() => {
              const next = [...document.querySelectorAll("button")].find(each => each.dataset.key === clicks[0]);
              if (next) { clicks.shift(); next.click(); }
            }, 100);
        </script>"""
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        page = shown(server.url, tmp_path).partition("<script>")[0]
        server.shutdown()
    for text in (r"a\u202eb", "Waits for a message", "continue_as_new", "'&lt;b&gt;'", "OSError: &lt;i&gt;"):
        assert text in page
    assert re.search(r'backing off.*"attempt">3<.*"next retry">0[12]/01/1970', page)
    assert actions == [CancelAction("kv", '"a"')]


def test_fenced_shard_is_flagged_and_its_archive_status_is_html_escaped(body: Callable[..., str]) -> None:
    lines = [{"text": "archive /mnt/<b>: fenced", "level": "bad"}]
    page = body(group("kv#0", archive=lines, fenced=True), group("kv#1"))
    assert '<p class="bad">kv#0: archive /mnt/&lt;b&gt;: fenced</p>' in page
    assert '<span class="bad">fenced</span>' in page
    assert "A shard is fenced" in page


def test_durable_actors_are_listed_as_text_with_their_size(body: Callable[..., str]) -> None:
    actors = [
        {"actor": r"<i>buffer<\/i>", "bytes": 3 << 20, "saved_at": 90.0},
        {"actor": "old", "bytes": 9, "saved_at": None},
    ]
    page = body(group(actors=actors, actor_count=5, actors_at=100.0))
    assert "&lt;i&gt;buffer&lt;/i&gt;" in page
    assert re.search(r"3(\.0+)? MiB", page)
    assert "3 more" in page

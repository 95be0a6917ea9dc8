"""`rayraft.benchmark`: the same sections as `rayraft bench`, and the methods of a program's own object."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.bench import notebook
from rayraft.bench.load.loops import measure_in_coroutines, measure_open_loop
from rayraft.bench.plan import Plan
from rayraft.bench.progress import Phase
from rayraft.bench.report.results import Results
from rayraft.errors import BadConfiguration
from rayraft.testing import Sandbox


class Bank:
    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    @rayraft.command
    def deposit(self, name: str, amount: int) -> None:
        if amount < 0:
            raise ValueError("less than nothing")
        self.accounts[name] = self.accounts.get(name, 0) + amount

    @rayraft.query
    def total(self) -> int:
        return sum(self.accounts.values())


def test_importing_rayraft_does_not_load_the_benchmark_modules() -> None:
    loaded = "(name for name in sys.modules if name.startswith(('rayraft.bench.', 'rich')))"
    code = f"import sys, rayraft; print(*{loaded})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


@pytest.mark.parametrize(
    ("what", "options", "problem"),
    [
        (["throughput"], {}, "unknown section throughput: choose from sequential"),
        ([Bank.deposit], {}, "methods of a handle, such as bank.deposit"),
        (
            ["peers"],
            {"threads": 3},
            "unknown option threads: choose from archive, archive_gb, archive_records, array_mb, batch",
        ),
        (["peers"], {"callers": 0}, "callers must be a number, 1 or more, not 0"),
        (["peers"], {"seconds": "3"}, "seconds must be a number of seconds or a timedelta, not '3'"),
        (["peers"], {"repeats": 0}, "repeats must be 1 or more"),
        (["pipelined"], {"nodes": 4}, "an even number adds no fault tolerance"),
        (["value-size"], {"value_sizes": (16, "many")}, "value_sizes must be numbers"),
        (["value-size"], {"value_sizes": []}, "value_sizes must be numbers above 0"),
        (["value-size"], {"value_sizes": "256,8"}, "value_sizes must be numbers, 16 or more"),
        (["all,typo"], {}, "unknown section typo"),
        (["reads"], {"fsync": "false"}, "fsync must be True or False, not 'false'"),
        (["reads"], {"json": "out", "csv": "./out"}, "give each its own file"),
        (["ycsb"], {"workload": "A,Z"}, "unknown workload 'Z'"),
    ],
)
def test_benchmark_rejects_invalid_sections_and_options(what: list[Any], options: dict[str, Any], problem: str) -> None:
    with pytest.raises(BadConfiguration, match=problem):
        rayraft.benchmark(*what, **options)


def test_benchmark_plan_parses_command_line_style_options() -> None:
    plan = Plan.from_options(
        "/data", links=False, commands=50, workload="a,PUT", value_sizes=[16, 32], offered="0.5, 1"
    )
    assert (plan.sequential, [one.name for one in plan.workloads]) == (50, ["A", "put"])
    assert (plan.value_sizes, plan.offered, plan.settings.links) == ((16, 32), (0.5, 1.0), False)


def test_benchmark_measures_the_methods_of_a_user_class(start_group: Callable[..., Any], tmp_path: Path) -> None:
    bank = start_group(Bank, "bank", nodes=1)
    arguments = {"deposit": lambda number: (f"account {number % 10}", 1)}
    result = rayraft.benchmark(
        bank.deposit, bank.total, arguments=arguments, seconds=0.5, repeats=2, callers=4, data_dir=tmp_path
    )
    figures = {f"{row['section']}.{row['figure']}": row for row in result.rows()}
    assert figures["deposit.callers.rate"]["median"] > 0
    assert figures["total.50.p50"]["unit"] == "s"
    assert bank.total() > 0
    assert "4 callers" in repr(result)
    result.save(tmp_path / "kept.json")
    assert json.loads((tmp_path / "kept.json").read_text())["figures"].keys() == figures.keys()
    assert "Too few repeats" in repr(result.compare(tmp_path / "kept.json"))
    assert len(result.compare(result).changes) == len(figures)
    with pytest.raises(ValueError, match="less than nothing"):  # not a result full of errors
        rayraft.benchmark(bank.deposit, arguments=("mine", -1), seconds=0.5)


def test_methods_need_no_ray_and_their_results_survive_a_later_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(notebook, "bench_session")
    file = tmp_path / "run.json"
    with Sandbox() as sandbox:
        bank: Any = sandbox.start(Bank)
        arguments = {"deposit": ("mine", -1)}
        with pytest.raises(ValueError, match="less than nothing"):
            rayraft.benchmark(bank.total, bank.deposit, arguments=arguments, seconds=0.2, warmup=0, rate=100, json=file)
    saved = json.loads(file.read_text())
    assert saved["repeats"][0]["total"]["handle"]["durability"] == "quorum"
    assert "deposit" in saved["ended_early"]


def test_open_loop_latency_is_measured_from_the_scheduled_send_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """All answers are late. Whoever waited for one before the next call would have seen a single slow call."""
    now = [0.0]
    monkeypatch.setattr("rayraft.bench.load.loops.clock", lambda: now[0])
    monkeypatch.setattr(
        "rayraft.bench.load.loops.time", SimpleNamespace(sleep=lambda took: now.append(now.pop() + took))
    )

    def collector(target: Callable[[], None], daemon: bool) -> SimpleNamespace:
        def join() -> None:
            now[0] = 5.0  # all answers come at once
            target()

        return SimpleNamespace(start=lambda: None, join=join)

    monkeypatch.setattr("rayraft.bench.load.loops.threading", SimpleNamespace(Thread=collector))
    answers: list[None] = []
    calls = measure_open_loop(lambda dice: lambda: answers.append(None), 100.0, 1.0, 1, Phase(lambda *_: None, 1.0))
    assert not calls.errors
    assert calls.latency.count == len(answers) > 50
    assert calls.latency.max > 4.9
    assert 4.0 <= calls.latency.distribution[0][0] < 4.1


def test_result_with_failed_calls_serializes_to_json() -> None:
    async def fail(_: int) -> None:
        raise ValueError("less than nothing")

    calls = measure_in_coroutines(fail, 2, 3600.0, more=iter([True] * 3 + [False] * 2).__next__)
    saved = json.dumps(Results("deposit", [], details={"alone": calls}).as_json())
    assert json.loads(saved)["alone"]["errors"] == {"ValueError": 3}


@pytest.mark.long
def test_notebook_progress_updates_a_single_display_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    display = pytest.importorskip("IPython.display")
    shown: list[str] = []
    place = SimpleNamespace(update=lambda html: shown.append(html.data))
    monkeypatch.setattr(display, "display", lambda *_, display_id: place)
    monkeypatch.setattr(notebook, "PROGRESS_REFRESH_SECONDS", 0.0)
    stage = notebook.NotebookProgress()
    stage.print_line("[dim][1/2] single[/]")
    with stage.phase("Puts <fast>", 10) as phase:
        phase.advance(5)
    assert shown == [
        "<progress></progress> [1/2] single Puts &lt;fast&gt;",
        '<progress value="5" max="10"></progress> [1/2] single Puts &lt;fast&gt;',
        "",
    ]

"""Nodes have priority over processes that only compute, as far as the system allows it."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.errors import BadConfiguration
from rayraft.lab.environment import node_niceness
from rayraft.ray.process.priority import CPU_TIME_SLICE_NS, NICENESS, request_short_time_slices, set_niceness

THREADS = """
import os, threading
from rayraft.ray.process.priority import set_niceness
end = threading.Event()
threads = [threading.Thread(target=end.wait) for _ in range(3)]
for thread in threads:
    thread.start()
print(set_niceness(19))
later = threading.Thread(target=end.wait)
later.start()
print(*[os.getpriority(os.PRIO_PROCESS, int(thread)) for thread in os.listdir("/proc/self/task")], flush=True)
os._exit(0)  # at this niceness an orderly end takes many seconds on a busy machine
"""

ONLY_ONE = """
import types, os
import rayraft.ray.process.priority as priority
priority.os = types.SimpleNamespace(setpriority=os.setpriority, PRIO_PROCESS=os.PRIO_PROCESS, listdir=lambda _: [])
"""

Start = Callable[..., rayraft.Handle]


def check_every_thread_has_it(before: str = "") -> None:
    run = subprocess.run([sys.executable, "-c", before + THREADS], capture_output=True, text=True, check=True)
    assert run.stdout.split() == ["True", *["19"] * 5]


def test_set_niceness_applies_to_existing_and_new_threads() -> None:
    check_every_thread_has_it()


def test_planted_bug_that_renices_only_one_thread_is_caught() -> None:
    with pytest.raises(AssertionError):
        check_every_thread_has_it(ONLY_ONE)


def test_set_niceness_returns_false_without_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []

    def refuse(which: int, who: int, niceness: int) -> None:
        asked.append(niceness)
        raise PermissionError

    monkeypatch.setattr(os, "setpriority", refuse)
    assert not set_niceness(-20)
    assert asked == [-20]


def test_set_niceness_ignores_threads_that_have_exited(monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[int] = []

    def give(which: int, who: int, niceness: int) -> None:
        if who:
            given.append(who)
            raise ProcessLookupError

    monkeypatch.setattr(os, "setpriority", give)
    assert set_niceness(-5)
    assert os.getpid() in given


def test_requesting_short_cpu_time_slices_preserves_the_niceness_of_the_thread() -> None:
    def slice_and_niceness() -> tuple[list[str], int]:
        os.nice(1)
        request_short_time_slices()
        return re.findall(r"se\.slice +: +(\d+)", Path("/proc/thread-self/sched").read_text()), os.nice(0)

    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 12) or not Path("/proc/self/sched").exists():
        pytest.skip("needs Linux 6.12 that shows what its scheduler knows")
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(slice_and_niceness).result() == ([str(CPU_TIME_SLICE_NS)], min(os.nice(0) + 1, 19))


@pytest.mark.parametrize("niceness", [-21, 20, 0.5, 5.0, "low"])
def test_invalid_niceness_is_rejected(niceness: Any) -> None:
    with pytest.raises(BadConfiguration, match="niceness"):
        rayraft.Settings(niceness=niceness)


def niceness_of(handle: rayraft.Handle) -> list[int]:
    return [report.niceness for report in handle.cluster.status().values()]


@pytest.mark.cluster
def test_node_runs_with_the_configured_niceness(start_group: Start) -> None:
    assert niceness_of(start_group(rayraft.KeyValue, "behind", nodes=1, settings=rayraft.Settings(niceness=19))) == [19]


@pytest.mark.cluster
@pytest.mark.skipif(node_niceness() != NICENESS, reason="needs the right to raise a process's priority: run as root")
def test_nodes_have_higher_priority_than_ray_workers_by_default(start_group: Start) -> None:
    left_alone = start_group(rayraft.KeyValue, "left", nodes=1, settings=rayraft.Settings(niceness=None))
    assert niceness_of(left_alone) == [ray.get(ray.remote(num_cpus=0)(lambda: os.nice(0)).remote())]
    assert niceness_of(start_group(rayraft.KeyValue, "before", nodes=1)) == [NICENESS]


@pytest.mark.cluster
@pytest.mark.skipif(os.geteuid() != 0, reason="raising a priority requires root")
def test_ray_worker_imports_no_modules_between_loading_and_constructing_an_actor_class(ray_cluster: None) -> None:
    class Probe:
        """Pickled by value, so the worker imports rayraft while it loads the class, as it does for a node."""

        _loaded = set_niceness, RunWhenUnpickled("set(__import__('sys').modules)")

        def __init__(self, _: object) -> None:
            self._late = set(sys.modules) - self._loaded[1]

        def late_imports(self) -> set[str]:
            return self._late

    probe = ray.remote(num_cpus=0, runtime_env={"env_vars": {"UNMODIFIED_WORKER": "1"}})(Probe).remote([])
    assert ray.get(probe.late_imports.remote()) == set()


class RunWhenUnpickled:
    def __init__(self, expression: str) -> None:
        self._expression = expression

    def __reduce__(self) -> tuple[object, ...]:
        return eval, (self._expression,)

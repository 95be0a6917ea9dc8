"""Steps, fixtures and in-process workers shared by the workflow tests."""

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from rayraft import Flow, Flows
from rayraft.client.handle import Handle
from rayraft.workflows.engine import execution, suspension, worker
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.steps import step
from tests.coordination.support import Processes, Thread


class Crash(KeyboardInterrupt):
    """The process ends here."""


class Log(list[Any]):
    """What was really done. ``crash`` says before what it is to crash, once."""

    crash: Any = None

    def __reduce__(self) -> str:
        return "log"  # kept functions use this one, not a copy

    def do(self, what: Any) -> Any:
        if self.crash is not None and what == self.crash:
            self.crash = None
            raise Crash
        self.append(what)
        return what

    def take(self) -> list[Any]:
        found = [*self]
        self.clear()
        return found


log = Log()


@step
def do(what: Any) -> Any:
    return log.do(what)


@step
async def do_async(what: Any) -> Any:
    await asyncio.sleep(0)
    return log.do(what)


@pytest.fixture(autouse=True)
def anew(monkeypatch: pytest.MonkeyPatch) -> None:
    log.clear()
    log.crash = None
    monkeypatch.setattr(workflow_runtime.backend, "has_cluster", lambda: False)  # also if other tests have started Ray


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `serve` do what the workers do that Ray keeps."""
    monkeypatch.setattr(workflow_runtime.backend, "ensure_workers", lambda *_: "")


def serve(coord: Handle) -> None:
    """Execute the next queued run until it ends, or is suspended for something that has not happened yet.

    On a slow machine, a run may be suspended while its message or grant is in flight. It is then queued again at once.
    """
    run = worker.take_run_from_shared_pool(coord, 30)
    assert run is not None
    with mock.patch.object(run.suspender, "suspend", wraps=run.suspender.suspend) as suspend:
        worker.execute_run(run)
    if suspend.called and runnable_runs(coord) == {run.name}:
        serve(coord)


def crash(run: Flow, before: Any) -> None:
    """Work on a run until just before something is done."""
    log.crash = before
    with pytest.raises(Crash):
        run.result()


@step
def large(size: int) -> bytes:
    return bytes(log.do(size))


def sizes(directory: Path) -> Any:
    spilled = large.options(spill_dir=directory)
    try:
        found = [spilled(17 << 20), spilled.remote(1 << 20).result(), spilled(5)]
    except Exception:
        return "a lost file is no error of the step"
    do("end")
    return [len(each) for each in found]


@pytest.fixture
def coord(processes: Processes, kept: None, monkeypatch: pytest.MonkeyPatch) -> Handle:
    monkeypatch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(workflow_runtime.backend, "restore_workers", lambda _: None)
    return processes.new()[1]


def flow(name: str, *call: Any) -> Flow:
    """Return a run of the coordinator of the current workflow: handles of this group cannot be pickled."""
    return Flow(execution.current_branch().run.coordinator, name, *call)


def drain(coord: Handle) -> None:
    """Execute runs side by side until none waits for a worker."""
    threads: list[Thread] = []
    while (
        (run := worker.take_run_from_shared_pool(coord, 0.02))
        or any(each.is_alive() for each in threads)
        or runnable_runs(coord)
    ):
        if run:
            threads.append(Thread(lambda run=run: worker.execute_run(run)))


def runnable_runs(coord: Handle) -> set[str]:
    """Return the names of the runs that wait for a worker, or are about to.

    A run that gets a message while it is being suspended is due at once, but waits only after its timer has fired.
    """
    coord.withdraw("barrier#0")  # follows the posted commands, which may return a run to the queue
    due = {name for name, status in Flows(coord).list(state="resting") if status["until"] == 0}
    return due | {name for name, _ in Flows(coord).list(state="waiting")}


async def call(how: str, what: Any) -> None:
    if how == "sync":
        do(what)
        await asyncio.sleep(0)
    elif how == "thread":
        await asyncio.to_thread(do, what)
    elif how == "remote":
        await do.remote(what)
    else:
        await do_async(what)


async def pay(how: str, cards: tuple[str, ...] = ("visa", "gift")) -> None:
    await asyncio.gather(*(call(how, card) for card in cards))

"""Store a coordinator's class and log with unfinished work, or resume it and print the outcomes.

``python tests/releases/unfinished.py store|resume|upgrade FILE`` uses the rayraft on ``PYTHONPATH``. It needs a process
of its own, because the stored class replaces the installed one.
"""

import asyncio
import json
import lzma
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import cloudpickle
import msgspec

import rayraft
from rayraft.client.handle import Method
from rayraft.client.process.identity import this_process
from rayraft.coordination.coordinator_check import is_current_coordinator
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import Configuration, Entry, HardState
from rayraft.ray.startup.initial_class import attach_module_sources, make_initial_machine
from rayraft.storage.memory import MemoryLogStore
from rayraft.testing import Sandbox
from rayraft.testing.blueprint import Blueprint
from rayraft.testing.clock import SandboxClock
from rayraft.testing.group import LocalGroup
from rayraft.testing.node import replica_execution_context
from rayraft.workflows.engine import suspension

FILE = "unfinished.msgpack.xz"
WITHOUT_COMMAND_KEYS = "4ad3ec5", "571d4df", "7b1cd87", "a79bc62", "b331075"  # samples of an earlier `direct_calls`
WITHOUT_RELEASES = "4ad3ec5", "571d4df", "7b1cd87", "a79bc62"  # of an earlier `sleeping`
HOUR = 3600.0
STARTED_AT = 1_780_000_000.0  # in May, far from the schedule's tick


class StoredWork(msgspec.Struct):
    python: tuple[int, int]
    process: str  # the writer, which has died
    founding: bytes
    entries: list[Entry]
    hard_state: HardState

    @classmethod
    def read(cls, path: Path) -> StoredWork:
        return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=cls)


# --- the user's program -----------------------------------------------------------------------------------------------


def app() -> Any:
    """Return this process's `Deployment`. A global would be stored with the workflow's code."""
    return sys.modules["__main__"].deployment


@dataclass
class Mail:
    to: str


@rayraft.step
def phase() -> str:
    return str(app().phase)


@rayraft.step(retries=3, interval_seconds=HOUR)
def flaky() -> str:
    if app().phase == "before":
        raise ConnectionError
    return "after"


def backoff() -> Any:
    return phase(), flaky()


def no_completed_step() -> Any:
    return app().kv.get("phase"), flaky()


def direct_calls() -> Any:
    with rayraft.Lock(app().coord, "lock"):
        rayraft.Queue(app().coord, "outbox").put("mail")
        app().kv.increment("mails")  # gives the history a nonce for idempotency keys
        return app().kv.get("phase"), phase(), rayraft.receive(), phase()


async def sleeping() -> Any:
    with rayraft.Lock(app().coord, "released"):
        first = phase()
    await asyncio.sleep(HOUR)
    return first, phase()


def child() -> Any:
    return phase(), rayraft.receive()


def parent() -> Any:
    return app().kv.get("phase"), rayraft.Flow(app().coord, "child", child).start().result(), phase()


def tick(*_: Any) -> Any:
    return phase()


WORKFLOWS = backoff, no_completed_step, direct_calls, sleeping, parent


# --- storing and resuming ---------------------------------------------------------------------------------------------


class StoredBlueprint(Blueprint):
    def __init__(self, founding: bytes) -> None:
        self._machine = make_initial_machine(founding)
        super().__init__(self._machine.cls, (), {})

    def build(self) -> ReplicatedMachine:
        return ReplicatedMachine(self._machine)


class Deployment:
    """A coordinator that runs its stored class, and a new `KeyValue` that holds the ``phase``."""

    def __init__(self, work: StoredWork, phase: str) -> None:
        self.phase, self._work, self._clock = phase, work, SandboxClock()
        self._clock.skipped_seconds = STARTED_AT + (60 if work.entries else 0) - self._clock.now()
        self.kv = Sandbox().start(rayraft.KeyValue)
        self.kv.put("phase", phase)
        self._log = MemoryLogStore(Configuration(voters=(1,)))
        self._log.write(work.hard_state, work.entries)
        with patch("rayraft.testing.node.MemoryLogStore", return_value=self._log):
            self._group = LocalGroup("coord", StoredBlueprint(work.founding), self._clock, verify=False)
        self.coord = self._group.connect()

    def upgrade(self, packed: bytes) -> None:
        Method(self.coord, UPGRADE_COMMAND, is_command=True)(0, packed)
        machine = self._group.node._replica.machine.machine
        marks = marked_methods(machine.cls)
        self._group.commands = frozenset(name for name, mark in marks.items() if mark.is_command)
        self._group.queries, self._group.sealed = frozenset(marks) - self._group.commands, machine.sealed
        self.coord = self._group.connect()

    def wait_until(self, condition: Callable[[dict[str, Any]], Any], skip_seconds: float = 0.0) -> None:
        deadline = time.monotonic() + 30
        while not condition(runs := self.coord.runs("")):
            assert time.monotonic() < deadline, runs
            with replica_execution_context():
                self._clock.skipped_seconds += skip_seconds
                self._group.node.advance_log_time()
            time.sleep(0.05)

    def store(self) -> bytes:
        jobs = rayraft.Queue(self.coord, "jobs", attempts=1)
        jobs.put(Mail("failed"))
        with suppress(ConnectionError), jobs.take():
            raise ConnectionError
        jobs.put(Mail("queued"), id="first")
        jobs.put(Mail("delayed"), delay=HOUR)
        rayraft.Schedule(self.coord, "yearly", "0 0 1 1 *", tick).start()
        for function in WORKFLOWS:
            rayraft.Flow(self.coord, function.__name__, function).start()
        self.wait_until(
            lambda runs: (
                "child" in runs and all(each["waits_for"] or each["state"] == "resting" for each in runs.values())
            )
        )
        self._group.close()
        self._work.entries = self._log.entries(1, self._log.last_index() + 1, sys.maxsize)
        self._work.hard_state = self._log.hard_state()
        return lzma.compress(msgspec.msgpack.encode(self._work))

    def resume(self) -> dict[str, Any]:
        names, jobs = [each.__name__ for each in WORKFLOWS], rayraft.Queue(self.coord, "jobs")
        with replica_execution_context():
            self._group.node._replica.processes_ended([self._work.process])
        self.wait_until(lambda runs: all(each["state"] != "working" for each in runs.values()), 1.0)
        found: dict[str, Any] = {"was_locked": rayraft.Lock(self.coord, "lock").locked()}
        for name in ("direct_calls", "child"):
            rayraft.Flow(self.coord, name).send("go")
        self._group.run_host.ensure_workers(self.coord)
        self.wait_until(lambda runs: all(runs[name]["state"] in ("done", "failed") for name in names), HOUR)
        found |= {name: rayraft.Flow(self.coord, name).result() for name in names}
        self.wait_until(lambda _: self.coord.runs("yearly/"), 30 * 24 * HOUR)
        jobs.retry()
        found |= {
            "tick": rayraft.Flow(self.coord, min(self.coord.runs("yearly/"))).result(),
            "jobs": sorted(jobs.get(timeout=30).to for _ in range(3)),
            "mails": rayraft.Queue(self.coord, "outbox").qsize(),
            "is_locked": rayraft.Lock(self.coord, "lock").locked(),
        }
        with replica_execution_context():
            self._group.node._replica.machine.machine.live_object().check()
        self._group.close()
        return found


if __name__ == "__main__":
    mode, path = sys.argv[1], Path(sys.argv[2])
    suspension.SUSPEND_AFTER_SECONDS = 0.0 if mode == "store" else 600.0  # each run resumes exactly once
    if path.parent.name in WITHOUT_COMMAND_KEYS:  # another Python's bytecode gets its code from this program

        def direct_calls() -> Any:
            with rayraft.Lock(app().coord, "lock"):
                rayraft.Queue(app().coord, "outbox").put("mail")
                return app().kv.get("phase"), phase(), rayraft.receive(), phase()

    if path.parent.name in WITHOUT_RELEASES:

        async def sleeping() -> Any:
            first = phase()
            await asyncio.sleep(HOUR)
            return first, phase()

    if mode == "store":
        founding = attach_module_sources(cloudpickle.dumps((rayraft.Coordinator, (), {})))
        deployment = Deployment(StoredWork(sys.version_info[:2], this_process(), founding, [], HardState()), "before")
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(deployment.store())
    else:
        current = pack_class(rayraft.Coordinator)
        deployment = Deployment(StoredWork.read(path), "after")
        if mode == "upgrade" or not is_current_coordinator(deployment.coord):  # a client refuses an outdated one
            deployment.upgrade(current)
        print(json.dumps(deployment.resume()))

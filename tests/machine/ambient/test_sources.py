"""In a command, Python's clocks and random sources answer from the log entry."""

import asyncio
import logging
import os
import queue
import random
import secrets
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from pathlib import Path
from random import choice, gauss
from time import time as imported_time
from typing import Any

import numpy as np
import pytest

import rayraft
from rayraft.machine.ambient import entry_clock
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.wire.requests import AMBIENT_RULES, decode_batch
from rayraft.testing import Sandbox
from tests.machine.ambient.support import LOG_TIME, WALL_TIME, Node
from tests.machine.support import value
from tests.replica.support import Caller, Group

RANDOM_SOURCES: dict[str, Callable[[], Any]] = {
    "urandom": lambda: os.urandom(40),
    "getrandom": lambda: getattr(os, "getrandom", os.urandom)(40),
    "secrets": secrets.token_hex,
    "uuid4": uuid.uuid4,
    "uuid1": uuid.uuid1,
    "random": random.random,
    "choice": lambda: choice(range(1 << 60)),
    "gauss": lambda: gauss(0, 1),
    "reseeded": lambda: (random.seed(), random.random()),
    "Random": lambda: random.Random().random(),
    "SystemRandom": random.SystemRandom().random,
    "default_rng": lambda: np.random.default_rng().random(),
    "RandomState": lambda: np.random.RandomState().rand(),
    "legacy numpy": np.random.randn,
}
CLOCKS: dict[str, tuple[Callable[[], Any], Any]] = {
    "time": (imported_time, WALL_TIME),
    "time_ns": (time.time_ns, WALL_TIME * 10**9),
    "monotonic": (time.monotonic, LOG_TIME),
    "perf_counter_ns": (time.perf_counter_ns, LOG_TIME * 10**9),
    "clock_gettime": (lambda: time.clock_gettime(time.CLOCK_REALTIME), WALL_TIME),
    "clock_gettime_ns": (lambda: time.clock_gettime_ns(time.CLOCK_MONOTONIC), LOG_TIME * 10**9),
    "process_time": (time.process_time, LOG_TIME),
    "gmtime": (time.gmtime, time.gmtime(WALL_TIME)),
    "localtime": (time.localtime, time.localtime(WALL_TIME)),
    "ctime": (time.ctime, time.ctime(WALL_TIME)),
    "asctime": (time.asctime, time.ctime(WALL_TIME)),
    "strftime": (lambda: time.strftime("%Y"), "2001"),
    "given time": (lambda: time.strftime("%Y", time.gmtime(0)), "1970"),
    "now": (datetime.now, datetime.fromtimestamp(WALL_TIME)),
    "aware": (lambda: datetime.now(tz=UTC), datetime.fromtimestamp(WALL_TIME, UTC)),
    "utcnow": (datetime.utcnow, datetime(2001, 9, 9, 1, 46, 40)),
    "date": (date.today, date.fromtimestamp(WALL_TIME)),
    "today": (lambda: datetime.today(), datetime.fromtimestamp(WALL_TIME)),
}


@pytest.mark.parametrize("draw", RANDOM_SOURCES.values(), ids=RANDOM_SOURCES)
def test_random_source_depends_only_on_the_entry(draw: Callable[[], Any]) -> None:
    def draw_three() -> list[Any]:
        return [draw(), draw(), draw()]

    node = Node()
    first = node.run(draw_three)
    outside = draw_three()
    assert Node().run(draw_three) == first
    others = [*node.run(draw_three), *Node().run(draw_three, seed=b"other"), *outside, *draw_three()]
    assert len({*first, *others}) == 15


@pytest.mark.parametrize(("read", "expected"), CLOCKS.values(), ids=CLOCKS)
def test_clock_answers_from_the_entry(read: Callable[[], Any], expected: Any) -> None:
    assert Node().run(lambda: read()) == expected


def test_sources_that_older_entries_did_not_redirect_use_up_nothing() -> None:
    def read(with_others: bool) -> tuple[float, bytes]:
        if with_others:
            time.clock_gettime(time.CLOCK_REALTIME)
            os.getrandom(1)
        return time.time(), os.urandom(8)

    assert Node().run(lambda: read(True), rules=AMBIENT_RULES) == Node().run(lambda: read(False), rules=AMBIENT_RULES)


def test_older_entries_and_other_threads_get_the_real_sources() -> None:
    def read() -> tuple[bool, uuid.UUID, float]:
        return datetime.now().year > 2001, uuid.uuid4(), random.random()

    def read_in_thread() -> Any:
        with ThreadPoolExecutor() as pool:
            return pool.submit(read).result()

    readings = [Node().run(read, rules=AMBIENT_RULES - 1) for _ in range(2)]
    readings += [Node().run(read_in_thread) for _ in range(2)]
    is_real_time, ids, numbers = map(set, zip(*readings, strict=True))
    assert (is_real_time, len(ids), len(numbers)) == ({True}, 4, 4)


def test_both_uuid_functions_share_one_sequence() -> None:
    assert Node().run(lambda: [uuid.uuid4(), rayraft.uuid4()]) == Node().run(lambda: [rayraft.uuid4(), uuid.uuid4()])


def test_work_that_only_some_nodes_do_changes_no_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "drawing_module.py").write_text("import random, time, uuid\nuuid.uuid4(), random.random(), time.time()")
    monkeypatch.syspath_prepend(tmp_path)

    def read() -> Any:
        return uuid.uuid4(), random.random(), time.time()

    def work_and_read() -> Any:
        logging.getLogger(__name__).warning("placed")
        __import__("drawing_module")
        with pytest.raises(queue.Empty):
            queue.Queue[int]().get(timeout=0.001)
        return read()

    assert Node().run(work_and_read) == Node().run(read)
    assert caplog.records[0].created > WALL_TIME + 1
    del sys.modules["drawing_module"]


def test_clocks_increase_across_entries_and_snapshots() -> None:
    def read_twice() -> list[tuple[float, float]]:
        return [(time.perf_counter(), time.time()) for _ in range(2)]

    node = Node()
    readings = node.run(read_twice) + node.run(read_twice, wall_time=WALL_TIME - 0.001)
    restored = node.restored().run(read_twice)
    assert restored == node.run(read_twice)
    for clock in zip(*readings, *restored, strict=True):
        assert list(clock) == sorted(set(clock))
    assert node.run(lambda: time.time(), wall_time=WALL_TIME - 60) < WALL_TIME - 59


def test_loop_that_waits_for_the_clock_ends_or_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    def wait(seconds: float, pause: Callable[[], object]) -> int:
        deadline, rounds = time.time() + seconds, 0
        while time.time() < deadline:
            pause()
            rounds += 1
        return rounds

    monkeypatch.setattr(entry_clock, "MAX_READINGS", 1000)
    assert Node().run(lambda: wait(0.0025, lambda: time.sleep(0.001))) == 3
    assert Node().run(lambda: wait(0.0001005, int)) == 100
    with pytest.raises(rayraft.BadCall, match="when="):
        raise Node().run(lambda: wait(60, int))


def test_event_loop_in_a_command_waits_by_the_real_clock() -> None:
    async def read_after_a_pause() -> float:
        await asyncio.sleep(0.001)
        return time.time()

    assert Node().run(lambda: asyncio.run(read_after_a_pause())) == WALL_TIME


def test_commands_leave_the_global_generators_of_the_process_alone() -> None:
    def draw() -> list[float]:
        return [random.random(), gauss(0, 1), np.random.randn()]

    def seed_and_draw() -> list[float]:
        random.seed(3)
        np.random.seed(3)
        return draw()

    node = Node()
    first, second = seed_and_draw(), draw()
    seed_and_draw()
    node.run(draw)
    assert node.run(seed_and_draw) == first
    assert draw() == second


@pytest.mark.long
def test_fresh_process_with_early_references_and_late_imports() -> None:
    program = """
import datetime, gc, time, uuid, pydantic
class Order(pydantic.BaseModel):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid1)
    at: float = pydantic.Field(default_factory=time.time)
    day: datetime.datetime = pydantic.Field(default_factory=datetime.datetime.now)
gc.freeze()
from tests.machine.ambient.support import Node
def draw():
    import numpy, torch
    return Order(), numpy.random.rand(), torch.rand(()).item()
first = Node().run(draw)
assert first == Node().run(draw), first
assert first[0].day.year == 2001
assert not {*first[1:]} & {*Node().run(draw, seed=b"other")[1:]}
"""
    pytest.importorskip("pydantic")
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[3])


@pytest.mark.long
def test_first_object_of_a_process_can_start_while_the_sources_are_patched() -> None:
    program = """
import datetime, time
from unittest.mock import patch
from tests.machine.ambient.support import WALL_TIME, Node
with patch("time.sleep"), patch("time.time", lambda: 5.0), patch("datetime.datetime"), patch("random.random"):
    node = Node()
    assert node.run(lambda: time.time()) == 5.0
assert node.run(lambda: time.time()) == WALL_TIME
assert node.run(lambda: datetime.datetime.now()).year == 2001
"""
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[3])


# --- in a group -------------------------------------------------------------------------------------------------------


@dataclass
class Lease:
    id: uuid.UUID = field(default_factory=uuid.uuid4)
    since: datetime = field(default_factory=datetime.now)
    started: float = field(default_factory=time.monotonic)


class Leases:
    def __init__(self) -> None:
        self.leases = [Lease()]

    @rayraft.command
    def add(self) -> float:
        self.leases.append(Lease())
        return self.leases[-1].started - self.leases[0].started

    @rayraft.command
    def add_later(self) -> None:
        rayraft.after(3600, self.add)

    @rayraft.command(when=lambda self: time.monotonic() - self.leases[-1].started > 3600)
    def expire(self) -> Lease:
        return self.leases.pop()

    @rayraft.query
    def ages(self) -> list[float]:
        newest = self.leases[-1]
        return [time.monotonic() - newest.started, (datetime.now() - newest.since).total_seconds()]


def test_constructor_commands_timers_guards_and_queries_share_their_clocks() -> None:
    with Sandbox() as sandbox:
        sandbox.advance(days=2)
        leases = sandbox.start(Leases)
        assert round(leases.add() / 3600) == 0
        leases.add_later()
        sandbox.advance(hours=1.5)
        assert [round(age / 1800) for age in leases.ages()] == [1, 1]
        expired = leases.expire.remote()
        sandbox.advance(hours=1)
        assert isinstance(expired.result(), Lease)
        sandbox.restart()  # compares the state with a replay


class StampedStore:
    stamp: Any

    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> StampedStore:
        new = cls()
        new.stamp = uuid.uuid4(), time.time(), np.random.rand()
        return new

    @rayraft.command
    def get(self) -> Any:
        return self.stamp


def test_migration_from_a_built_in_class_is_the_same_on_every_node() -> None:
    group = Group(rayraft.KeyValue)
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    leader = group.elect()
    caller = Caller(group, leader)
    answers = caller.submit(leader, UPGRADE_COMMAND, 0, pack_class(StampedStore))
    group.until(answers.__len__)
    assert value(answers[0]) == 1
    group.rest(1)
    [stamp] = {replica.machine.services.owner.stamp for replica in group.replicas.values()}
    batch = decode_batch(leader.raft.log.entries(leader.raft.log.last, 1 << 20, leader.raft.log.last + 1)[0].data)
    assert (len(batch.seed), stamp[1]) == (32, batch.wall_time / 1000)


@pytest.mark.long
def test_determinism_check_accepts_them() -> None:
    rayraft.check_determinism(Leases, [("add", ()), ("add", ()), ("ages", ())])

"""Objects, locks, queues and watches in a sandbox: the rules of a real group, restarts, and the clock."""

import asyncio
import gc
import itertools
import pickle
import secrets
import subprocess
import sys
import threading
import weakref
from collections import defaultdict
from datetime import timedelta
from importlib.metadata import entry_points
from pathlib import Path
from queue import Empty
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.coordination.mailbox import Mailbox
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.testing import Sandbox, blueprint
from rayraft.testing.clock import SandboxClock
from tests.coordination.support import WAIT_TIMEOUT, Thread
from tests.docs.pages import ROOT, blocks
from tests.machine.support import for_both_stores
from tests.support import until

numbers = SimpleNamespace(source=(number for number in itertools.count()))  # a replay cannot rewind it


class Notes:
    def __init__(self, items: list[Any] | None = None) -> None:
        self.items = items or []
        self.counts: dict[str, int] = defaultdict(int)

    @rayraft.command
    def add(self, item: Any) -> int:
        self.items.append(item)
        return len(self.items)

    @rayraft.command
    def tick(self, every: float) -> None:
        self.items.append(rayraft.now())
        rayraft.after(every, self.tick, every)

    @rayraft.command
    def add_from_outside(self) -> None:
        self.items.append(next(numbers.source))

    @rayraft.command
    def add_unpicklable(self) -> None:
        self.items.append(threading.local())

    @rayraft.query
    def all(self) -> list[Any]:
        return self.items

    @rayraft.query
    def count(self, key: str) -> tuple[int, int]:
        return len(self.counts), self.counts[key]

    @rayraft.query
    def time(self) -> float:
        return rayraft.now()


# --- the rules of a real group ----------------------------------------------------------------------------------------


def test_sandbox_handle_supports_async_calls_batches_and_read_consistency_options(sandbox: Sandbox) -> None:
    async def add() -> int:
        return await notes.add.remote("c")

    notes = sandbox.start(Notes, args=(["a"],), nodes=3, data_dir="ignored")
    assert type(notes) is rayraft.Handle
    assert notes.add.remote("b").result() == 2
    assert asyncio.run(add()) == 3
    with notes.batch() as batch:
        batch.add("d")
    assert notes.options(trace=lambda _: None).add("e") == 5
    for read in ("linearizable", "lease", "follower"):
        assert sandbox.connect("Notes", Notes).options(read=read).all() == [*"abcde"]
    assert sandbox.start(Notes).options(max_staleness_s=60).all() == [*"abcde"]


def test_sandbox_serializes_arguments_and_results(sandbox: Sandbox) -> None:
    first, item = [0], [1]
    notes = sandbox.start(Notes, args=(first,))
    notes.add(item)
    item.append(2)
    notes.all().clear()
    assert (first, notes.all()) == ([0], [0, [1]])
    with pytest.raises(rayraft.BadCall):
        notes.add(threading.Lock())
    with pytest.raises(rayraft.BadConfiguration, match="args cannot be pickled"):
        sandbox.start(Notes, name="other", args=(threading.Lock(),))


def test_mutation_made_by_a_query_lasts_in_the_sandbox(sandbox: Sandbox) -> None:
    notes = sandbox.start(Notes)
    assert [notes.count("a"), notes.count("b")] == [(0, 0), (1, 0)]


@pytest.mark.parametrize("check", [Sandbox.restart, Sandbox.close])
def test_sandbox_detects_a_nondeterministic_command_on_restart_or_close(
    check: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blueprint, "find_first_divergence", lambda *_, **__: None)
    with pytest.raises(rayraft.StateDiverged, match="log of Notes"), Sandbox() as sandbox:  # noqa: PT012
        sandbox.start(Notes).add_from_outside()
        check(sandbox)


def test_sandbox_replay_verification_can_be_disabled(sandbox: Sandbox) -> None:
    sandbox.start(Notes, verify=False).add_from_outside()
    sandbox.restart()


@pytest.mark.long
def test_sandbox_divergence_error_names_the_nondeterministic_command() -> None:
    class Dice:
        @rayraft.command
        def roll(self) -> None:
            self.value = id(self)

    with pytest.raises(rayraft.StateDiverged, match=r"roll\(\) .* is not deterministic"), Sandbox() as sandbox:
        sandbox.start(Dice).roll()


def test_sandbox_restart_raises_on_unpicklable_state(sandbox: Sandbox) -> None:
    notes = sandbox.start(Notes, verify=False)
    notes.add_unpicklable()
    with pytest.raises(rayraft.BadConfiguration, match="_local"):
        sandbox.restart()
    assert notes.add(1) == 2


def test_sandbox_restart_drops_attributes_excluded_from_the_snapshot(sandbox: Sandbox) -> None:
    class Cached(Notes):
        def __getstate__(self) -> Any:
            return {"counts": self.counts}

        def __setstate__(self, state: Any) -> None:
            vars(self).update(state, items=[])

    notes = sandbox.start(Cached)
    notes.add(1)
    sandbox.restart()
    assert notes.all() == []
    with pytest.raises(rayraft.StateDiverged, match=r"Cached\.all behaves differently"):
        sandbox.close()


class Tickets:
    def __init__(self) -> None:
        self.issued = 0

    def __getstate__(self) -> Any:
        return {}

    def __setstate__(self, state: Any) -> None:
        self.issued = 0

    @rayraft.command
    def issue(self) -> int:
        self.issued += 1
        return self.issued

    @rayraft.query
    def count(self) -> int:
        return self.issued

    @rayraft.query
    def sample(self) -> str:
        return secrets.token_hex()


@pytest.mark.parametrize("method", ["issue", "count"])
def test_sandbox_restart_detects_a_loss_that_only_a_result_shows(sandbox: Sandbox, method: str) -> None:
    tickets = sandbox.start(Tickets)
    tickets.sample()
    tickets.issue()
    getattr(tickets, method)()
    with pytest.raises(rayraft.StateDiverged, match=rf"Tickets\.{method} behaves differently .*\(in its result\)"):
        sandbox.restart()


def test_sandbox_restart_detects_a_lossy_snapshot_round_trip() -> None:
    class Forgetful(Notes):
        def __setstate__(self, state: Any) -> None:
            vars(self).update(state, items=[])

    with pytest.raises(rayraft.StateDiverged, match="restored from a snapshot"), Sandbox() as sandbox:  # noqa: PT012
        sandbox.start(Forgetful).add(1)
        sandbox.restart()


def test_sandbox_runs_a_ray_actor_class(sandbox: Sandbox) -> None:
    import ray

    @ray.remote
    class Counter:
        value = 0

        @rayraft.command
        def add(self) -> int:
            self.value += 1
            return self.value

    assert [sandbox.start(Counter).add(), sandbox.connect("Counter", Counter).add()] == [1, 2]


# --- restarts and the clock -------------------------------------------------------------------------------------------


def test_commands_in_flight_are_applied_once_across_restarts(sandbox: Sandbox) -> None:
    notes, results = sandbox.start(Notes), []
    for number in range(20):
        results.append(notes.add.remote(number))
        sandbox.restart("Notes")
    assert [result.result() for result in results] == [*range(1, 21)]


@for_both_stores
def test_key_ttl_expires_when_the_sandbox_clock_advances(store_class: type, sandbox: Sandbox) -> None:
    kv = sandbox.start(store_class)
    kv.put("key", 1, ttl=7200)
    sandbox.advance(hours=1)
    sandbox.restart()
    assert kv.get("key") == 1
    sandbox.advance(timedelta(hours=1))
    assert kv.get("key") is None
    sandbox.advance(days=3650)
    assert kv.increment("the session lives") == 1


def test_a_periodic_timer_fires_at_each_period(sandbox: Sandbox) -> None:
    notes = sandbox.start(Notes)
    notes.tick(3600)
    began = sandbox.now()
    sandbox.advance(days=1)
    assert len(notes.all()) == 25
    assert notes.time() >= began + 86399


def test_lock_is_held_until_the_sandbox_clock_passes_its_ttl(sandbox: Sandbox) -> None:
    coord = sandbox.start(rayraft.Coordinator)
    forever, limited = rayraft.Lock(coord, "forever").acquire(), rayraft.Lock(coord, "limited", ttl=3600).acquire()
    waiter = Thread(rayraft.Lock(sandbox.connect("Coordinator"), "limited").acquire)
    sandbox.advance(minutes=30)
    sandbox.restart()
    assert not limited.lost.is_set()
    sandbox.advance(days=30)
    assert limited.lost.wait(WAIT_TIMEOUT)
    assert waiter.result().token > limited.token
    assert not forever.lost.is_set()
    assert not rayraft.Lock(coord, "forever").acquire(timeout=0)


def test_dropped_handle_stops_polling_for_events(sandbox: Sandbox) -> None:
    """Every workflow run unpickles its own handle, so each lock event would otherwise reach all earlier runs."""
    handle = pickle.loads(pickle.dumps(sandbox.start(rayraft.Coordinator)))
    with rayraft.Lock(handle, "deploy"):
        mailbox = weakref.ref(Mailbox.for_handle(handle))
    del handle

    def is_collected() -> bool:
        gc.collect()
        return mailbox() is None

    until(is_collected, "the mailbox to be collected")


def test_delayed_job_becomes_available_when_the_sandbox_clock_advances(sandbox: Sandbox) -> None:
    queue = rayraft.Queue(sandbox.start(rayraft.Coordinator), "mail")
    queue.put("reminder", delay=86400)
    with pytest.raises(Empty):
        queue.get(timeout=0)
    sandbox.advance(days=1)
    assert queue.get(timeout=0) == "reminder"


@pytest.mark.parametrize("delay", [0.25, 1.0004, 60, 86400])
def test_advancing_by_a_delay_ends_it_even_if_no_real_time_passes(
    delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SandboxClock, "monotonic", lambda self: 1000.0 + self.skipped_seconds)
    monkeypatch.setattr(SandboxClock, "now", lambda self: 1.8e9 + self.skipped_seconds)
    with Sandbox() as sandbox:
        queue = rayraft.Queue(sandbox.start(rayraft.Coordinator), "mail")
        queue.put("reminder", delay=delay)
        queue.put("later", delay=delay + 0.01)
        sandbox.advance(delay)
        assert queue.get(timeout=0) == "reminder"
        with pytest.raises(Empty):
            queue.get(timeout=0)


@for_both_stores
def test_watch_continues_across_a_sandbox_restart(store_class: type, sandbox: Sandbox) -> None:
    kv = sandbox.start(store_class)
    kv.put("a", 1)
    changes = iter(rayraft.watch(kv, "a"))
    assert next(changes).value == 1
    sandbox.restart()
    kv.put("a", 2)
    assert next(changes).value == 2


# --- isolation and mistakes -------------------------------------------------------------------------------------------


def test_closed_sandbox_leaves_no_threads_or_global_state_behind() -> None:
    class Shared:
        items: list[int] = []  # noqa: RUF012

        @rayraft.command
        def add(self) -> int:
            self.items.append(1)
            return len(self.items)

    before, method, threads = (sys.getrecursionlimit(), APPLY_CONTEXT.time), Shared.add, {*threading.enumerate()}
    with Sandbox() as sandbox:
        shared = sandbox.start(Shared)
        shared.add()
        sandbox.restart()
        assert shared.add() == 2
    assert (sys.getrecursionlimit(), APPLY_CONTEXT.time) == before
    assert (Shared.items, Shared.add) == ([], method)
    until(lambda: {*threading.enumerate()} <= threads)


def test_sandboxes_are_independent(sandbox: Sandbox) -> None:
    kv = sandbox.start(rayraft.KeyValue)
    kv.put("key", 1, ttl=3600)
    with Sandbox() as other:
        copy = pickle.dumps(theirs := other.start(rayraft.KeyValue))
        other.advance(days=1)
        assert (kv.get("key"), pickle.loads(copy).count()) == (1, 0)
    with pytest.raises(rayraft.ClientClosed, match="sandbox"):
        theirs.count()
    with pytest.raises(rayraft.NoSuchGroup, match="only in that process"):
        pickle.loads(copy)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda sandbox: sandbox.advance(-1), "cannot go back"),
        (lambda sandbox: sandbox.advance(days=float("nan")), "not nan"),
        (lambda sandbox: sandbox.advance(days=10_000), "25 years"),
        (lambda sandbox: sandbox.start(Notes, shards=2), "single group"),
        (lambda sandbox: sandbox.start(Notes, items=[]), "args or kwargs"),
        (lambda sandbox: sandbox.start(Notes, name="new", args=(1, 2)), "cannot be created"),
        (lambda sandbox: sandbox.start(rayraft.KeyValue, name="Notes"), "another class"),
        (lambda sandbox: sandbox.connect("notes"), "it has: 'Notes'"),
        (lambda sandbox: sandbox.connect("Notes", rayraft.KeyValue), "does not run KeyValue"),
        (lambda sandbox: sandbox.connect("Notes").cluster.scale(3), "needs a Ray cluster"),
    ],
)
def test_sandbox_misuse_raises_with_an_explanation(sandbox: Sandbox, mistake: Any, message: str) -> None:
    sandbox.start(Notes)
    with pytest.raises(rayraft.RayraftError, match=message):
        mistake(sandbox)


def test_rayraft_registers_no_pytest_plugin_entry_point() -> None:
    assert not [entry for entry in entry_points(group="pytest11") if "rayraft" in entry.value]


@pytest.mark.long
def test_example_tests_in_the_testing_guide_pass_without_starting_ray(tmp_path: Path) -> None:
    for block in blocks(ROOT / "docs/guides/testing.md"):
        if block.title:
            (tmp_path / block.title).write_text(block.text)
    (tmp_path / "test_z.py").write_text("import ray\n\ndef test_no_ray():\n    assert not ray.is_initialized()\n")
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout

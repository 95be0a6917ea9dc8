"""A replay that differs from a logged digest is refused, unless the level accepts it or only images differ."""

import sqlite3
from typing import Any

import pytest

import rayraft
from rayraft.machine.wire.requests import Status
from rayraft.raft.types import NodeId
from rayraft.replica.faults.divergence_check import DivergenceCheck
from rayraft.replica.memory.state_reader import InlineReader
from rayraft.replica.snapshots.planned_snapshots import MAX_BUSY_DIGEST_TIME_SHARE
from tests.replica.support import Caller, Group, ask, compare, corrupt, data_of, status_of, write
from tests.replica.test_agreement import Agreeing, object_of, refusals

OUTSIDE = {"value": "first"}  # stands for anything that commands read unobserved
SHAPES = pytest.mark.parametrize("shape", [{"voters": (1,)}, {}, {"witnesses": (3,)}], ids=["one", "three", "witness"])


class Notes:
    def __init__(self) -> None:
        self.notes: list[Any] = []

    @rayraft.command
    def note(self) -> None:
        self.notes.append(OUTSIDE["value"])

    @rayraft.query
    def state(self) -> list[Any]:
        return self.notes


class Database:
    """The header of its image counts changes in a way that depends on when it was last loaded."""

    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:", isolation_level=None)
        self.db.execute("create table numbers (number)")
        self.notes: list[Any] = []

    def __getstate__(self) -> dict[str, Any]:
        return {"image": self.db.serialize(), "notes": self.notes}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.db = sqlite3.connect(":memory:", isolation_level=None)
        self.db.deserialize(state["image"])
        self.notes = state["notes"]

    def __del__(self) -> None:
        self.db.close()

    @rayraft.command
    def note(self) -> None:
        self.db.execute("insert into numbers values (1)")
        self.notes.append(OUTSIDE["value"])

    @rayraft.query
    def state(self) -> list[Any]:
        assert self.db.execute("select count(*) from numbers").fetchone() == (len(self.notes),)
        return self.notes


class Table:
    """Like the classes of many native libraries, it pickles its layout together with its value."""

    layout = b"one chunk"

    def __reduce__(self) -> tuple[Any, ...]:
        return Table, (), b"value, in " + self.layout

    def __setstate__(self, image: bytes) -> None:
        pass


class Tables(Notes):
    """`tests.releases.images` has stored its digest, which covers its attributes and the name of `Table`."""

    def __init__(self) -> None:
        super().__init__()
        self.table = Table()

    @rayraft.command
    def select(self) -> list[Table]:
        return [self.table]


class StoredTables(Notes):
    def __init__(self) -> None:
        super().__init__()
        self.tables = rayraft.DiskDict()

    @rayraft.command
    def note(self) -> None:
        super().note()
        self.tables[str(len(self.notes))] = Table()


@pytest.fixture(autouse=True)
def outside(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OUTSIDE, "value", "first")


def with_logged_digest(cls: type, **shape: Any) -> Agreeing:
    """Return a group with one note in its snapshots, and another one and a verdict in the log after them."""
    group = Agreeing(cls, **shape)
    group.call("note")
    group.rest()
    for replica in group.replicas.values():
        replica.snapshots.compaction.request_snapshot()
    group.rest(1.0)
    assert group.elect().recorded_snapshot.index
    group.call("note")
    compare(group)
    group.rest()
    return group


def full_nodes(group: Group) -> list[NodeId]:
    return [node for node, replica in group.replicas.items() if not replica.raft.is_witness]


def restart_and_await_refusal(group: Agreeing) -> str:
    group.restart_all()
    group.until(lambda: len(refusals(group)) == len(full_nodes(group)))
    return refusals(group)[0]


@SHAPES
def test_other_state_is_refused_until_the_cause_is_gone(shape: dict[str, Any]) -> None:
    group = with_logged_digest(Notes, **shape)
    OUTSIDE["value"] = "second"
    refusal = restart_and_await_refusal(group)
    assert "Notes.note leaves another state" in refusal
    assert "replay_check='outcomes'" in refusal
    assert "from the one from before its restart" in str(group[1].status().divergence)
    OUTSIDE["value"] = "first"
    group.restart_all()
    assert group.state() == ["first", "first"]


@SHAPES
@pytest.mark.parametrize("level", ["outcomes", "off"])
def test_lower_level_is_needed_once_even_if_every_node_gets_another_state(
    shape: dict[str, Any], level: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = with_logged_digest(Notes, **shape)

    class Changing:
        count = 0

        def __getitem__(self, key: str) -> int:
            self.count += 1
            return self.count

    monkeypatch.setitem(globals(), "OUTSIDE", Changing())
    restart_and_await_refusal(group)
    group.settings["replay_check"] = level
    group.restart_all()
    accepted = group.state()
    assert len(accepted) == 2
    group.rest(2.0)
    del group.settings["replay_check"]
    group.restart_all()
    assert group.state() == accepted
    group.rest()
    assert all(object_of(group[node]).notes == accepted for node in full_nodes(group))


def test_node_that_replays_differently_is_rebuilt_from_a_running_one() -> None:
    group = with_logged_digest(Notes)
    node = group.followers()[0].raft.id
    OUTSIDE["value"] = "second"
    group.kill(node)
    group.start(node)
    group.until(lambda: group[node].counters.rebuilt)
    assert object_of(group[node]).notes == ["first", "first"]
    assert not refusals(group)


def test_leader_does_not_serve_before_its_digest_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    group = with_logged_digest(Notes, voters=(1,))
    OUTSIDE["value"] = "second"
    with monkeypatch.context() as slow:
        slow.setattr(InlineReader, "poll", lambda self: None)
        group.restart_all()
        group.until(lambda: group[1].raft.is_leader)
        answers = ask(group[1], "state")
        group.rest()
        assert not answers
    group.until(lambda: answers)
    assert status_of(answers) is Status.FAILED
    assert refusals(group)


def test_leader_does_not_wait_for_a_digest_that_has_no_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Agreeing(Notes, voters=(1,))
    group.call("note")
    monkeypatch.setattr(InlineReader, "poll", lambda self: None)
    group[1].raft.propose_digest()
    group.call("note")
    group.restart_all()
    assert group.state() == ["first", "first"]


def take_notes(group: Agreeing, seconds: int) -> int:
    """Take five notes a second, and return how many digests the leader has computed meanwhile."""
    before = group.elect().counters.digests
    for _ in range(5 * seconds):
        group.call("note")
        group.rest(0.2)
    return group.elect().counters.digests - before


def past_early_checks(**shape: Any) -> Agreeing:
    group = Agreeing(Notes, idle_snapshot_delay=3.0, **shape)
    take_notes(group, 2)
    group.rest(5.0)
    return group


@SHAPES
def test_replay_is_refused_a_second_after_a_command_and_keeps_the_data_a_little_later(shape: dict[str, Any]) -> None:
    group = past_early_checks(**shape)
    group.call("note")
    group.rest(1.5)
    OUTSIDE["value"] = "second"
    assert "leaves another state" in restart_and_await_refusal(group)
    OUTSIDE["value"] = "first"
    group.restart_all()
    group.call("note")
    group.rest(5.0)
    OUTSIDE["value"] = "second"
    group.restart_all()
    assert group.state() == ["first"] * 12


def test_busy_object_logs_a_digest_about_every_second_and_a_replay_computes_only_the_last() -> None:
    group = past_early_checks(voters=(1,))
    assert take_notes(group, 8) == 8 + 1, "one more is due at entry 100"
    group.rest(1.5)
    started = []
    with pytest.MonkeyPatch.context() as patch:
        start = InlineReader.start
        patch.setattr(InlineReader, "start", lambda *args: started.append(start(*args)))
        group.restart_all()
        group.state()
    assert len(started) == 1


def test_costly_digests_keep_to_their_share_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    group = past_early_checks(voters=(1,))
    monkeypatch.setattr(DivergenceCheck, "digest_seconds", 4 * MAX_BUSY_DIGEST_TIME_SHARE)
    assert take_notes(group, 10) == 2


def test_last_verdict_is_checked_although_the_crash_interrupted_a_later_comparison(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    group = with_logged_digest(Notes, voters=(1,))
    with monkeypatch.context() as slow:
        slow.setattr(InlineReader, "poll", lambda self: None)
        group[1].raft.propose_digest()
        group.call("note")
        OUTSIDE["value"] = "second"
        group.restart_all()
        group.rest(3.0)
    group.until(lambda: refusals(group))
    assert "leaves another state" in refusals(group)[0]


def test_built_in_class_opens_after_its_memory_was_wrong() -> None:
    group = Group(voters=(1,), digest_entries=1000)
    write(group, Caller(group, group.elect()), 3)
    corrupt(group, 1)
    compare(group)
    group.start(1)
    group.until(lambda: refusals(group))
    for settings in ({"replay_check": "outcomes"}, {"replay_check": "strict"}):
        group.settings |= settings
        group.start(1)
        group.rest(2.0)
        assert data_of(group.elect())["k0"] == 0


@SHAPES
@pytest.mark.parametrize("cls", [Database, Tables, StoredTables])
def test_other_image_is_not_refused(cls: type, shape: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    group = with_logged_digest(cls, **shape)
    digest = group.elect().machine.digests.of_object()
    monkeypatch.setattr(Table, "layout", b"two chunks")
    group.restart_all()
    assert group.state() == ["first", "first"]
    assert group.elect().machine.digests.of_object() != digest


@pytest.mark.parametrize("cls", [Database, Tables, StoredTables])
def test_difference_beside_an_image_is_refused(cls: type) -> None:
    group = with_logged_digest(cls, voters=(1,))
    OUTSIDE["value"] = "second"
    assert "leaves another state" in restart_and_await_refusal(group)


def test_result_with_another_image_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Agreeing(Tables, voters=(1,))
    group.call("select")
    group.call("note")
    monkeypatch.setattr(Table, "layout", b"two chunks")
    group.restart_all()
    assert group.state() == ["first"]

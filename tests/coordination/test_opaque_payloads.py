"""The coordinator needs none of its users' classes, and a worker that lacks one fails only that job."""

import pickle
import queue
import sys
from contextlib import nullcontext
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from typing import Any, NamedTuple

import pytest

import rayraft
from rayraft.coordination.payloads import UnreadableValue, read_overview
from rayraft.machine.coordination.part_keys import part_key
from tests.coordination.support import WAIT_TIMEOUT, Processes, Solo, Thread
from tests.coordination.test_jobs_command import jobs
from tests.support import until


@dataclass(frozen=True)
class Mail:
    to: Any
    note: str = field(default="", compare=False)


class Name(str, Enum):
    ANN = "ann"


class Size(IntEnum):
    TWO = 2


class Color(Enum):
    RED = 1


class Pair(NamedTuple):
    first: Any
    second: Any


PARTS = [Mail("ann"), Name.ANN, Size.TWO, Color.RED, Pair(1, 2), (1, Mail("bob")), frozenset({Color.RED}), (3, "a")]


def remove_classes(patch: pytest.MonkeyPatch) -> None:
    for name in "Mail", "Name", "Size", "Color", "Pair":
        patch.delattr(sys.modules[__name__], name)


def test_coordinator_restarts_without_the_classes_of_its_payloads(
    group: Solo, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, coord = processes.new()
    mails = rayraft.Queue(coord, Name.ANN, Size.TWO, attempts=Size.TWO)
    mails.put(Mail("ann"), id=Name.ANN)
    mails.take().done()
    mails.put_many(PARTS)
    assert mails.cancel(Color.RED) == mails.retry(Name.ANN) == 0
    rayraft.Progress(coord, "parts", PARTS).plan([Mail("eve")])
    rayraft.Latch(coord, "latch", Size.TWO).count_down(Size.TWO)
    assert rayraft.Flow(coord, Name.ANN, str, Mail("ann")).result() == str(Mail("ann"))
    election = rayraft.Election(coord, "leader")
    with election.lead(Mail("ann")):
        assert election.leader().value == Mail("ann")
        snapshot = group.do(lambda: pickle.dumps(group.object))
        remove_classes(monkeypatch)
        before = read_overview(coord)
        assert isinstance(before["election/leader"]["holding"][0]["value"], UnreadableValue)
        pickle.loads(snapshot).check()
        group.restart()
        assert read_overview(coord) == before


def test_undecodable_job_fails_alone(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    mails = rayraft.Queue(processes.new()[1], "mails", attempts=1)
    mails.put_many([Mail("ann"), "second", "third", Mail("bob")])
    with monkeypatch.context() as patch:
        remove_classes(patch)
        assert [mails.get_nowait(), mails.get_nowait()] == ["second", "third"]
        with pytest.raises(queue.Empty):
            mails.get_nowait()
        assert [(type(each.value), "Mail" in each.error) for each in mails.failed()] == [(UnreadableValue, True)] * 2
    assert mails.retry(1, 1, 4) == 2
    assert [mails.get_nowait(), mails.get_nowait()] == [Mail("ann"), Mail("bob")]


def test_workflow_warns_of_an_undecodable_job(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    coord = processes.new()[1]
    (mails := rayraft.Queue(coord, "mails", attempts=1)).put_many([Mail("ann"), "second"])
    remove_classes(monkeypatch)
    assert rayraft.Flow(coord, "r", lambda: mails.get(timeout=0)).result() == "second"
    assert "a job of 'mails' failed because this process cannot unpickle it" in caplog.text


class Corrupt:
    def __reduce__(self) -> tuple[Any, ...]:
        return int, ("not a number",)


def test_waiting_worker_survives_a_job_that_raises_when_unpickled(processes: Processes) -> None:
    _, coord = processes.new()
    mails = rayraft.Queue(coord, "mails")
    worker = Thread(lambda: mails.get(timeout=WAIT_TIMEOUT))
    until(lambda: coord.look("queue/mails"))
    mails.put_many([Corrupt(), "second"])
    assert worker.result() == "second"


def test_undecodable_part_can_be_listed_and_canceled(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    _, coord = processes.new()
    monkeypatch.setattr("rayraft.ray.session.ray_session", lambda *_, **__: nullcontext())
    monkeypatch.setattr("rayraft.cli.connection.connect", lambda *_, **__: coord)
    work = rayraft.Progress(coord, "parts", [Mail("ann"), "second"], attempts=1)
    work.plan()
    remove_classes(monkeypatch)
    assert [part.key for part in work if part.done()] == ["second"]
    [failure] = work.failed()
    assert repr(failure.id) in jobs("failed", "coord", "--json").output
    assert '"value": "<unreadable: ' in jobs("failed", "coord", "--json").output
    assert jobs("cancel", "coord", "progress/parts", repr(failure.id)).output == "progress/parts: 1 dropped\n"
    assert work.retry(failure.id) == 0, "its value is gone"


def test_parts_keep_their_types_and_equality(processes: Processes) -> None:
    _, coord = processes.new()
    coord.plan("progress/parts", [Mail("ann")])  # as an earlier client does
    work = rayraft.Progress(coord, "parts", PARTS)
    assert repr([part.key for part in work if part.done()]) == repr(PARTS)
    assert rayraft.Progress(coord, "parts", [Mail("ann", "note"), "ann", 2, (1, 2)]).take() is None
    assert rayraft.Progress(coord, "parts").take() is None
    assert work.retry(Color.RED) == 1
    assert work.take().key is Color.RED


def test_parts_keep_their_state_when_their_classes_are_renamed(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.machine.code.former_names.classes_by_former_name", {})

    @rayraft.renamed_from("unused.Note", f"{__name__}.Mail")
    @dataclass(frozen=True)
    class RenamedMail:
        to: Any

    @rayraft.renamed_from(f"{__name__}.Color")
    class RenamedColor(Enum):
        RED = 1

    _, coord = processes.new()
    old = rayraft.Progress(coord, "parts", [Mail(Color.RED), (1, Mail(RenamedColor.RED)), Mail("held"), Mail("todo")])
    assert all(old.take().done() for _ in range(2))
    red, *others = map(RenamedMail, [RenamedColor.RED, "held", "todo", "new"])
    new = rayraft.Progress(coord, "parts", [red, (1, red), *others])
    held = old.take()
    assert new.counts() == {"todo": 2, "doing": 1, "done": 2}
    assert held.done()
    assert [part.key for part in new if part.done()] == others[1:]
    assert old.take() is None
    assert new.retry(red) == 1
    assert new.take().key == red


def test_ledger_keyed_by_parts_is_migrated() -> None:
    done, held, pending, failed = map(Mail, "abcd")
    away = {held: (1, ("",)), failed: (1, ("",))}
    retries = {failed: None}, [], {failed: (1, "error", "p", 0.0)}, {}, {}, 0
    stored = {"p#1": (held, 1)}, {done: ""}, {"": {pending: 0}}, {}, away, {}, {"": 4}, *retries
    coord = rayraft.Coordinator()
    coord.__setstate__({"_places": {"progress/p": stored}})
    coord.plan("progress/p", [part_key(each) for each in (done, held, pending, failed)])
    coord.check()
    assert coord.counts("progress/p") == {"todo": 1, "doing": 1, "done": 1, "failed": 1}
    assert coord._places["progress/p"].take("p#2", None, False, coord) == [pending, 1]
    assert coord.failed()["progress/p"][0][0] == failed


def test_part_keys_never_change() -> None:
    red = "__rayraft_instance__", __name__, "Color", "RED"
    assert part_key(Mail(Pair(Name.ANN, Color.RED))) == ("__rayraft_instance__", __name__, "Mail", (("ann", red),))


def test_key_of_a_part_omits_the_attributes_that_its_equality_ignores() -> None:
    class File:
        def __init__(self, path: str, listed_at: int) -> None:
            self.path, self.listed_at = path, listed_at

        def __eq__(self, other: object) -> bool:
            return isinstance(other, File) and self.path == other.path

        def __hash__(self) -> int:
            return 0

    assert part_key(File("a", 1)) == part_key(File("a", 2)) != part_key(File("b", 1))

"""The journals of clients: what remains after the death of a writer, and what counts as lost."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from rayraft.lab.chaos import records
from rayraft.lab.chaos.records import (
    Call,
    Journal,
    JournalReader,
    NodeObservation,
    OperationLog,
    Record,
    duplicated_commands,
    lost_commands,
)
from rayraft.lab.chaos.run import longest_gap
from rayraft.lab.history import Kind, Operation, Verdict, check
from rayraft.lab.history.models import KeyValueEntry

SEEN = NodeObservation(1.0, 2, 3, 77, "running", "leader", 4, 3, True, 9, 8, 7, [1, 2, 3])


def call(
    begun: float, kind: Kind, key: str, given: object = None, output: object = None, *, ended: float | None = None
) -> list[Record]:
    """Return the records of one call, with or without its answer."""
    before = Call(begun, Operation("a", kind, key, given, None, begun))
    return [before] if ended is None else [before, Call(ended, Operation("a", kind, key, given, output, begun, ended))]


def failed(begun: float, ended: float, kind: Kind, item: object = None, *, certain: bool) -> Record:
    return Call(ended, Operation("a", kind, "list", item, None, begun), "CommandTimeout", certain)


def append(number: int, item: str, begun: float, ended: float | None) -> list[Record]:
    """Return the records of a command, with or without its answer."""
    return call(begun, Kind.APPEND, "list", item, number, ended=ended)


def books(*records: Record) -> OperationLog:
    found = OperationLog()
    for record in records:
        found.add(record)
    return found


def test_journal_reader_returns_only_new_records_on_each_poll(tmp_path: Path) -> None:
    journal, tail = Journal(tmp_path / "a.jsonl"), JournalReader(tmp_path)
    written = [*append(1, "x", 1, 2), failed(2.5, 3, Kind.APPEND, "y", certain=False), SEEN]
    for record in written[:2]:
        journal.write(record)
    assert list(tail.poll()) == written[:2]
    assert list(tail.poll()) == []
    for record in written[2:]:
        journal.write(record)
    assert list(tail.poll()) == written[2:]


def test_journal_records_newer_than_the_poll_are_deferred_to_a_later_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else an answer may be there without the command of another client that it is due to."""
    monkeypatch.setattr(records, "time", SimpleNamespace(monotonic=lambda: 1.5))
    begun, ended = append(1, "x", 1, 2)
    journal, tail = Journal(tmp_path / "a.jsonl"), JournalReader(tmp_path)
    journal.write(begun)
    journal.write(ended)
    assert list(tail.poll()) == [begun]
    assert list(tail.poll()) == []
    monkeypatch.setattr(records, "time", SimpleNamespace(monotonic=lambda: 2.5))
    assert list(tail.poll()) == [ended]


def test_truncated_journal_line_is_ignored(tmp_path: Path) -> None:
    Journal(tmp_path / "a.jsonl").write(SEEN)
    with (tmp_path / "a.jsonl").open("ab") as file:
        file.write(b'{"type":"ended","at":1')
    assert list(JournalReader(tmp_path).poll()) == [SEEN]


def test_history_treats_timed_out_writes_as_indeterminate_and_omits_failed_reads() -> None:
    found = books(
        *append(1, "x", 1, 2),
        *append(2, "y", 3, None),
        failed(3, 4, Kind.APPEND, "y", certain=False),
        *call(5, Kind.READ, "list", None, ["x"], ended=6),
        *call(7, Kind.READ, "list"),
        failed(7, 8, Kind.READ, certain=True),
        *call(9, Kind.CAS, "register", [None, "z"], True, ended=10),
    )
    history = found.history()
    assert [operation.is_open for operation in history.operations] == [False, True, False, False]
    assert check(history, KeyValueEntry()).verdict is Verdict.LINEARIZABLE
    assert found.errors == {"CommandTimeout": 2}
    assert [at for at, _ in found.acknowledged] == [2, 10]


def test_acknowledged_append_missing_from_the_final_state_is_reported_as_lost() -> None:
    history = books(*append(1, "x", 1, 2), *append(2, "y", 3, 4), *append(3, "z", 5, None)).history()
    assert lost_commands(history, {"list": ("x", "y")}, read_at=9) == []
    assert [operation.input for operation in lost_commands(history, {"list": ("x",)}, read_at=9)] == ["y"]
    assert len(lost_commands(history, {}, read_at=9)) == 2
    assert lost_commands(history, {"list": ("x",)}, read_at=3.5) == [], "it was acknowledged after the reading"


def test_missing_increment_is_reported_as_lost() -> None:
    records: list[Record] = []
    for number in (1, 2):
        records += call(number, Kind.INCREMENT, "n", 1, number, ended=number + 0.5)
    history = books(*records).history()
    assert lost_commands(history, {"n": 2}, read_at=9) == []
    assert len(lost_commands(history, {"n": 1}, read_at=9)) == 1


def test_duplicate_list_item_is_reported_as_a_command_applied_twice() -> None:
    assert duplicated_commands({"list": ("x", "y"), "n": 2}) == []
    assert duplicated_commands({"list": ("x", "y", "x")}) == ["list: x"]


def test_longest_gap_includes_a_gap_that_extends_beyond_the_window() -> None:
    times = [1.0, 2.0, 5.0, 6.0]
    assert longest_gap(times, 1.0, 6.0) == (3.0, 2.0)
    assert longest_gap(times, 3.0, 4.0) == (3.0, 2.0), "it began before, and ended after"
    assert longest_gap([], 3.0, 4.0) == (1.0, 3.0)

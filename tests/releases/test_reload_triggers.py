"""The log decides whether a move reloads the object, whatever the replaying node reads in the bytecode."""

import lzma
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from rayraft.machine.formats import reload_triggers
from rayraft.machine.outcomes import ExecutionRecord
from rayraft.machine.wire.requests import (
    RESHARD_RULES,
    CommandBatch,
    ReloadTriggers,
    decode_batch,
    encode_batch,
    encode_trimmed_batch,
)
from rayraft.raft.types import Entry, EntryKind
from tests.releases.reload_triggers import FILE, Numbering, log_of_a_move, replay

RELOADED, NOT_RELOADED = {"before": 1, "after": 1}, {"before": 1, "after": 2}
NO_TRIGGERS = ReloadTriggers((), ())
OLD_FIELD_COUNT = 8  # of a batch in 1.1.0


def with_triggers(entries: list[Entry], triggers: ReloadTriggers) -> list[Entry]:
    """Return the entries as leaders from 1.2.0 to 3.0.0 logged them under older rules."""
    return [
        replace(entry, data=encode_batch(replace(decode_batch(entry.data), reload_triggers=triggers)))
        if entry.kind is EntryKind.COMMAND
        else entry
        for entry in entries
    ]


def as_in_1_1_0(entries: list[Entry]) -> list[Entry]:
    return [
        replace(entry, data=encode_batch(msgspec.msgpack.decode(entry.data)[:OLD_FIELD_COUNT]))
        if entry.kind is EntryKind.COMMAND
        else entry
        for entry in entries
    ]


def test_replay_reloads_if_the_leader_did(monkeypatch: pytest.MonkeyPatch) -> None:
    entries = with_triggers(log_of_a_move(), reload_triggers.scan_triggers(Numbering))
    monkeypatch.setattr(reload_triggers, "scan_triggers", lambda cls: NO_TRIGGERS)
    assert replay(entries).services.owner.numbers == RELOADED
    assert replay(as_in_1_1_0(entries)).services.owner.numbers == NOT_RELOADED, "the scan answers differently"


def test_replay_does_not_reload_unless_the_leader_did() -> None:
    entries = with_triggers(log_of_a_move(), NO_TRIGGERS)
    assert replay(entries).services.owner.numbers == NOT_RELOADED
    assert replay(as_in_1_1_0(entries)).services.owner.numbers == RELOADED, "the scan answers differently"


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_log_replays_without_a_scan(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(reload_triggers, "scan_triggers")
    entries = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[Entry])
    assert replay(entries).services.owner.numbers == RELOADED


def test_current_rules_reload_without_triggers_or_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(reload_triggers, "scan_triggers")
    entries = log_of_a_move(rules=RESHARD_RULES)
    assert decode_batch(entries[-1].data).reload_triggers is None
    assert replay(entries).services.owner.numbers == RELOADED


def test_node_that_ignores_the_triggers_reaches_the_same_state() -> None:
    entries = with_triggers(log_of_a_move(), reload_triggers.scan_triggers(Numbering))
    assert replay(as_in_1_1_0(entries)).digest() == replay(entries).digest()


def test_entry_holds_both_the_triggers_and_an_execution_record() -> None:
    batch = CommandBatch(1, [], rules=2, execution=ExecutionRecord(1, 2, {}), reload_triggers=NO_TRIGGERS)
    assert decode_batch(encode_trimmed_batch(batch)) == batch

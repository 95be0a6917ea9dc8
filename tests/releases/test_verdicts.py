"""A stored log in which a guard was false replays with the outcomes that it records."""

import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.outcomes import NO_ERRORS
from rayraft.raft.types import Entry
from tests.machine.support import replicated
from tests.releases.verdicts import FILE, DelayQueue


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_false_guard_has_its_recorded_outcome(path: Path) -> None:
    machine = replicated(DelayQueue)
    machine.record_outcomes(lambda: InstalledPackages({}))
    recorder, replayed, recorded = machine.inputs.recorder, {}, {}
    for entry in msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[Entry]):
        machine.apply(entry)
        if recorder.outcome() != NO_ERRORS:
            replayed[entry.index] = recorder.outcome()
        if recorder.record is not None:
            recorded |= recorder.record.outcomes
        recorder.errors.clear()
        recorder.commands = 0
    assert len(recorded) == 1
    assert replayed == recorded
    assert [job for _, job in machine.services.owner.jobs] == ["b"]

"""The execution records and tagged verdicts in a release's log keep their meaning."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.code.modules import restoring_overlay
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import FRAGMENT_RULES, TIMER_RULES, decode_batch
from rayraft.raft.types import EntryKind, NodeId
from rayraft.replica.faults.divergence import TaggedVerdict
from tests.releases.support import Disk, Sample, StoredGroup, samples, users_code

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("sample", [each for each in samples() if "/weights" in each.id]),
]


class WithNewerPackages(StoredGroup):
    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages({"Python": "3.99", "numpy": "99.0"}))
        return machine


@pytest.fixture
def data_dir(sample: Sample, tmp_path: Path) -> Iterator[Path]:
    with restoring_overlay():
        yield sample.unpack(tmp_path)


def test_stored_log_has_outcomes_rules_and_tagged_verdicts(sample: Sample, data_dir: Path) -> None:
    with closing(Disk.all_of(data_dir)[1].log()) as log:
        assert (log.snapshot().index == 1) == (sample.found["group"] == "weights")
        entries = log.entries(log.snapshot().index + 1, log.last_index() + 1, 1 << 30)
    batches = [decode_batch(entry.data) for entry in entries if entry.kind is EntryKind.COMMAND]
    raised = {index for batch in batches if batch.execution for index in batch.execution.outcomes}
    assert len(raised) == sum(outcome.startswith("raised") for outcome in sample.found["outcomes"]) > 0
    assert batches[-1].rules == (TIMER_RULES if sample.path.parent.name == "8a46df9" else FRAGMENT_RULES)
    verdicts = [entry.data for entry in entries if entry.kind is EntryKind.DIGEST and entry.data]
    if len(sample.found["voters"]) > 1:
        assert msgspec.msgpack.decode(verdicts[-1], type=TaggedVerdict).reports


def test_stored_log_is_refused_with_newer_packages_but_has_the_recorded_outcomes(
    sample: Sample, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founding, answers = users_code(sample, monkeypatch), sample.found["answers"]
    with closing(WithNewerPackages(data_dir, founding)) as strict:
        strict.until(lambda: all(replica.halted for replica in strict.replicas.values()))
        assert "numpy (was " in strict[1].status().replay_refusal
    with closing(WithNewerPackages(data_dir, founding, replay_check="outcomes")) as group:
        group.catch_up()
        assert not any(replica.halted for replica in group.replicas.values())
        assert group.answers(answers) == [answer for *_, answer in answers]

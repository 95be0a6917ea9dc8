"""A group that 2.0.0 has left waiting for a peer that does not exist opens again (`tests.releases.halted`)."""

from contextlib import closing
from pathlib import Path

import pytest

from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.code.modules import restoring_overlay
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import decode_batch
from rayraft.raft.types import EntryKind, NodeId
from tests.releases.calls import HERE, shown
from tests.releases.halted import FILE, PAGES
from tests.releases.support import StoredGroup
from tests.tarballs import extract


class WithLoggedPackages(StoredGroup):
    """Digests from other packages would prove nothing."""

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        log = self.logs[node]
        entries = log.entries(log.first_index(), log.last_index() + 1, 1 << 30)
        records = [decode_batch(entry.data).execution for entry in entries if entry.kind is EntryKind.COMMAND]
        versions = next(record.versions for record in records if record and record.versions)
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages(versions))
        return machine

    def start(self, node: NodeId) -> None:
        super().start(node)
        self[node].enable_agreement(1)


@pytest.mark.long
@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_halted_group_is_refused_and_needs_the_advised_level_once(path: Path, tmp_path: Path) -> None:
    extract(path.read_bytes(), tmp_path, "fully_trusted")
    founding = object, (), {}
    links = shown(sorted(link for page in PAGES for link in page))
    with restoring_overlay():
        with closing(WithLoggedPackages(tmp_path, founding)) as group:
            group.until(lambda: group[1].halted)
            refusal = group[1].status().replay_refusal
            assert "Crawler.add leaves another state" in refusal
            assert "replay_check='outcomes'" in refusal
        for level in ("outcomes", "strict"):
            with closing(WithLoggedPackages(tmp_path, founding, replay_check=level)) as group:
                assert group.answers([("links", [], "")]) == [links]
                group.rest(2.0)

"""What a restore keeps of the entries that are not commands."""

from rayraft.raft.types import Entry, EntryKind
from tests.archive.leader import ScriptedLeader


def test_restored_log_keeps_the_digests_that_check_its_replay() -> None:
    leader = ScriptedLeader()
    comparison = [Entry(2, 1, EntryKind.DIGEST), Entry(3, 1, EntryKind.DIGEST, b"verdict")]
    leader.log += comparison
    assert leader.commit_durably()
    assert leader.restore().entries(2, 4, 1 << 20) == comparison

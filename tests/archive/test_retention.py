"""History expires only once it is certainly old, and slow or failing background work costs only time."""

from collections.abc import Callable, Sequence

import pytest

from rayraft.archive.restoring import earliest_time, point_at
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import ArchiveUnavailable, WrongArchive
from tests.archive.leader import DAY, HOUR, ScriptedLeader


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
def test_forward_wall_clock_jump_does_not_expire_archived_history_early(restarts: bool) -> None:
    leader = ScriptedLeader(HOUR)
    leader.run(100, leader.commit)
    leader.clock_error = 400 * DAY
    if restarts:
        leader.restart()
    leader.run(HOUR / 2, leader.commit)
    assert leader.head.oldest == 0
    leader.restore(point_at(leader.chain, leader.head, 1_050.0))
    leader.run(HOUR, leader.commit)
    assert leader.head.deleted_below > 0


@pytest.mark.parametrize(("url", "expires"), [("s3://simulated/group", True), ("/mnt/archive", False)])
def test_downtime_counts_toward_retention_only_if_the_object_store_clock_confirms_it(url: str, expires: bool) -> None:
    leader = ScriptedLeader(HOUR)
    leader.bucket.url = url
    leader.run(100, leader.commit)
    leader.restart(downtime=DAY)
    leader.run(600, leader.commit)
    assert (earliest_time(leader.chain, leader.head) > 1_090.0) == expires


def test_restore_point_that_expires_mid_restore_is_reported_as_expired() -> None:
    leader = ScriptedLeader(60.0)
    leader.run(100, leader.commit)
    head = leader.head
    point = point_at(leader.chain, head, leader.now - 30)
    leader.run(300, leader.commit)
    with pytest.raises(WrongArchive, match="has expired in the meantime"):
        leader.restore(point)
    with pytest.raises(WrongArchive, match="has expired in the meantime"):
        point_at(leader.chain, head, point.time)


def test_a_failed_cleanup_is_retried_and_its_error_clears(monkeypatch: pytest.MonkeyPatch) -> None:
    def throttle(names: Sequence[str]) -> None:
        raise ArchiveUnavailable("503 SlowDown")

    leader = ScriptedLeader(600.0, WriterTuning(cleanups_per_retention=1))
    leader.may_fail_cleanup = True
    with monkeypatch.context() as patch:
        patch.setattr(leader.bucket, "delete", throttle)
        while not leader.cleanup_error:
            leader.run(1, leader.commit)
    leader.run(30)
    assert (leader.cleanup_error, leader.head.deleted_below > 0) == ("", True)


def test_log_uploads_continue_while_a_snapshot_upload_hangs() -> None:
    leader, hanging = ScriptedLeader(tuning=WriterTuning(min_replay_bytes=1)), list[Callable[[], None]]()
    leader.writer.run_in_background = lambda task: hanging.append(task) if is_next_hanging.pop() else task()
    is_next_hanging = [False] * 1_000
    leader.run(10, leader.commit)
    leader.request_snapshot()
    is_next_hanging.append(True)
    leader.run(120, leader.commit)
    assert leader.commit_durably(max_wait=0.5)
    assert leader.head.base is not None
    assert leader.head.base.index == 0
    hanging.pop()()
    leader.run(10)
    assert leader.head.base.index == leader.snapshot.index

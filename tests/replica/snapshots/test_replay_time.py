"""The replay time of an entry includes waiting for the disk, but not waiting for a core."""

from types import SimpleNamespace

import pytest

from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.snapshots import replay_time

CPU_SECONDS, ELAPSED_SECONDS = 1.0, 5.0


@pytest.mark.parametrize(
    ("block_counts", "expected"),
    [((3, 3), CPU_SECONDS), ((3, 4), ELAPSED_SECONDS), ((None, None), ELAPSED_SECONDS)],
    ids=["preempted", "blocked", "unknown"],
)
def test_replay_time_is_cpu_time_unless_the_thread_may_have_blocked(
    monkeypatch: pytest.MonkeyPatch, block_counts: tuple[int | None, ...], expected: float
) -> None:
    clocks = SimpleNamespace(
        thread_time=iter((10, 10 + CPU_SECONDS)).__next__, perf_counter=iter((20, 20 + ELAPSED_SECONDS)).__next__
    )
    monkeypatch.setattr(replay_time, "time", clocks)
    monkeypatch.setattr(replay_time, "_block_count", iter(block_counts).__next__)
    assert replay_time.apply_and_time(lambda entry: entry.index, Entry(7, 1, EntryKind.COMMAND)) == (7, expected)

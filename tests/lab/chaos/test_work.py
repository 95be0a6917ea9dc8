"""What the journals of the workers prove."""

import pytest

from rayraft.lab.chaos.records import WorkRecord
from rayraft.lab.chaos.work import find_worker_violations

GOOD = [
    WorkRecord(1.0, "a", "puts", "a.1"),
    WorkRecord(1.1, "a", "put", "a.1"),
    WorkRecord(1.2, "a", "puts", "a.2"),
    WorkRecord(1.3, "a", "put", "a.2"),
    WorkRecord(2.0, "b", "finishes", "job a.1"),
    WorkRecord(2.1, "b", "done", "job a.1"),
    WorkRecord(3.2, "a", "locked", "one", token=7, began=3.1),
    WorkRecord(3.4, "b", "locked", "one", token=9, began=3.3),
    WorkRecord(3.5, "a", "started", "a.3"),
    WorkRecord(3.6, "", "saw", "step 3 of a.3", token=5),
    WorkRecord(3.7, "", "saw", "step 3 of a.3", token=5),
]
LEFT = ["a.2"]


def problems(*more: WorkRecord, left: list[str] = LEFT) -> list[str]:
    return find_worker_violations([*GOOD, *more], left)


def test_worker_check_finds_no_violations_in_a_correct_journal() -> None:
    assert problems() == []


@pytest.mark.parametrize(
    ("more", "left", "problem"),
    [
        (WorkRecord(4.0, "c", "done", "job a.1"), LEFT, "acknowledged 2 times"),
        (WorkRecord(4.0, "c", "died"), ["a.2", "a.1"], "job a.1 was done but still in the queue"),
        (WorkRecord(4.0, "c", "died"), [], "job a.2 was lost"),
        (WorkRecord(4.0, "", "saw", "step 3 of a.3", token=6), LEFT, "step 3 of a.3 had 2 results"),
        (WorkRecord(4.0, "c", "started", "c.1"), LEFT, "run c.1 did not finish"),
        (WorkRecord(3.35, "c", "locked", "one", token=8, began=3.15), LEFT, "held the lock at the same time"),
        (WorkRecord(9.0, "c", "locked", "one", token=8, began=8.0), LEFT, "held the lock at the same time"),
    ],
)
def test_worker_check_detects_job_lock_and_workflow_violations(more: WorkRecord, left: list[str], problem: str) -> None:
    assert any(problem in found for found in problems(more, left=left))

"""What the journals of the workers prove."""

from __future__ import annotations

import pytest

from rayraft.lab.chaos.records import Worked
from rayraft.lab.chaos.work import work_problems

GOOD = [
    Worked(1.0, "a", "puts", "a.1"),
    Worked(1.1, "a", "put", "a.1"),
    Worked(1.2, "a", "puts", "a.2"),
    Worked(1.3, "a", "put", "a.2"),
    Worked(2.0, "b", "finishes", "job a.1"),
    Worked(2.1, "b", "done", "job a.1"),
    Worked(3.2, "a", "locked", "one", token=7, began=3.1),
    Worked(3.4, "b", "locked", "one", token=9, began=3.3),
    Worked(3.5, "a", "started", "a.3"),
    Worked(3.6, "", "saw", "step 3 of a.3", token=5),
    Worked(3.7, "", "saw", "step 3 of a.3", token=5),
]
LEFT = ["a.2"]


def problems(*more: Worked, left: list[str] = LEFT) -> list[str]:
    return work_problems([*GOOD, *more], left)


def test_good_work_has_no_problem() -> None:
    assert problems() == []


@pytest.mark.parametrize(
    ("more", "left", "problem"),
    [
        (Worked(4.0, "c", "done", "job a.1"), LEFT, "acknowledged 2 times"),
        (Worked(4.0, "c", "died"), ["a.2", "a.1"], "job a.1 was done but still in the queue"),
        (Worked(4.0, "c", "died"), [], "job a.2 was lost"),
        (Worked(4.0, "", "saw", "step 3 of a.3", token=6), LEFT, "step 3 of a.3 had 2 results"),
        (Worked(4.0, "c", "started", "c.1"), LEFT, "run c.1 did not finish"),
        (Worked(3.35, "c", "locked", "one", token=8, began=3.15), LEFT, "held the lock at the same time"),
        (Worked(9.0, "c", "locked", "one", token=8, began=8.0), LEFT, "held the lock at the same time"),
    ],
)
def test_bad_work_has_one(more: Worked, left: list[str], problem: str) -> None:
    assert any(problem in found for found in problems(more, left=left))

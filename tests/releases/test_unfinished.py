"""Unfinished runs, jobs and schedules resume under the rules of the commit that stored them."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases import unfinished
from tests.releases.calls import HERE

WITHOUT_RECORDED_CALLS = "7b1cd87"


@pytest.mark.long
@pytest.mark.parametrize("mode", ["resume", "upgrade"])
@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{unfinished.FILE}")), ids=lambda path: path.parent.name)
def test_unfinished_work_resumes_under_its_own_rules(path: Path, mode: str) -> None:
    output = subprocess.check_output([sys.executable, unfinished.__file__, mode, path], timeout=240)
    records_calls = path.parent.name != WITHOUT_RECORDED_CALLS
    read = "before" if records_calls else "after"
    assert json.loads(output) == {
        "backoff": ["before", "after"],
        "no_completed_step": [read, "after"],
        "direct_calls": [read, "before", "go", "after"],
        "sleeping": ["before", "after"],
        "parent": [read, ["before", "go"], "after"],
        "tick": "after",
        "jobs": ["delayed", "failed", "queued"],
        "mails": 1 if records_calls else 2,
        "was_locked": records_calls,
        "is_locked": False,
    }

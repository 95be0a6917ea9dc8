"""A run that is under way goes on with a later rayraft: that finds its steps and files as they were stored."""

import hashlib
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.coordination.runs import RUNS
from tests.coordination.support import solo
from tests.releases.calls import HERE
from tests.releases.support import Sample, samples


@rayraft.step
def load(*args: Any, **kwargs: Any) -> None:
    raise AssertionError("it was done before")


def test_step_results_recorded_by_an_older_release_are_replayed(tmp_path: Path) -> None:
    (file := tmp_path / "a.result").write_bytes(content := pickle.dumps("from a file", 5))
    stored = [
        (":1", "4470a3cb1ce42267", pickle.dumps("plain", 5)),
        (":2", "8d79d817beefe068", b"F" + hashlib.sha256(content).digest() + bytes(file)),
    ]

    def main() -> Any:
        first = load.remote("monday", [1, 2.5, None], of={"a": b"b"})
        return first.result(), load(first)

    with solo() as group, group.connect() as coord:
        coord.join_run(RUNS, "m/1/a#1", "main", 0.0, b"code")
        for key, mark, data in stored:
            assert coord.record_step("m/1/a#1", key, "load()", bytes.fromhex(mark), True, data)
        coord.leave("m/1/a#1")
        assert rayraft.Flow(coord, "main", main).result() == ("plain", "from a file")


@pytest.mark.long
@pytest.mark.parametrize("sample", [each for each in samples() if each.id.endswith(("/workflows", "/families"))])
def test_workflows_and_schedules_of_an_older_release_resume(sample: Sample, tmp_path: Path) -> None:
    """A coordinator goes on after an upgrade, and as it is if it can. `tests.releases.runs` has the assertions."""
    copies = [sample.unpack(tmp_path / name) for name in ("stored", "upgraded")]
    arguments = sample.path.with_name(sample.found["group"] + ".json"), *copies
    subprocess.run(
        [sys.executable, "-m", "tests.releases.runs", *arguments], cwd=HERE.parents[1], check=True, timeout=240
    )

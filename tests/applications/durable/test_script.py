"""Eight kinds of durable actor answer as plain instances that never restarted.

Each actor and event is a subtest, which ``-v`` lists.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.light_ray import WORKER_SITE

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]

ROOT = Path(__file__).parents[3]
SCRIPT = Path(__file__).with_name("script.py")
KINDS = 8
EVENTS_BY_STAGE = {"first_cluster": 3, "second_cluster": 1}


@pytest.mark.release
def test_answers_survive_kills_and_a_new_cluster(tmp_path: Path, subtests: pytest.Subtests) -> None:
    pytest.importorskip("numpy")
    results = tmp_path / "results.jsonl"
    environment = os.environ | {"PYTHONPATH": f"{WORKER_SITE}{os.pathsep}{ROOT}", "OMP_NUM_THREADS": "1"}
    for stage, events in EVENTS_BY_STAGE.items():
        results.write_text("")
        done = subprocess.run([sys.executable, SCRIPT, stage, tmp_path], cwd=tmp_path, env=environment, check=False)
        comparisons = [json.loads(line) for line in results.read_text().splitlines()]
        for event, name, is_equal, actual, expected in comparisons:
            with subtests.test(f"{name}: {event}"):
                # Only the script can compare them: a stale copy of one of its classes has the same repr.
                assert is_equal, f"{actual}\ndiffers from\n{expected}"
        assert done.returncode == 0, f"the stage {stage} did not finish; see its output"
        assert len(comparisons) == KINDS * events

"""The programs in `examples/` run and print the right results."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.docs.pages import ROOT
from tests.docs.session import run

EXAMPLES = ROOT / "examples"
OUTPUTS = {
    "deduplicator": [
        "20 of 30 documents are new",
        "killing the leader",
        "10 of 30 documents are new",
        "20 of 30 IDs were seen again",
    ],
    "job_manager": ["killing the manager", "20 jobs are done, and their results add up to 2870"],
    "parameter_server": ["killing the leader", "weights after 40 updates: [2.0, -3.0]"],
    "rollout_queue": ["killing the leader", "trained on 40 samples of 40 prompts", "{'produced': 40, 'queued': 0}"],
}


@pytest.mark.parametrize("name", sorted(path.stem for path in EXAMPLES.glob("*.py")))
def test_example_prints_the_right_results(
    name: str,
    start_group: Callable[..., Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    source = (EXAMPLES / f"{name}.py").read_text()
    start_group.names += re.findall(r'name="(\w+)", data_dir', source)  # type: ignore[attr-defined]  # if it fails
    run(tmp_path / f"{name}.py", source, monkeypatch)
    # Ray itself reports a call that it retries.
    printed = [line for line in capsys.readouterr().out.splitlines() if "(raylet)" not in line]
    assert printed == OUTPUTS[name]

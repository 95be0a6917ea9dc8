"""`rayraft demo` runs as a user starts it, with a Ray cluster of its own."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.cluster
def test_demo_kills_the_leader_and_loses_no_acknowledged_write(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    out, data = tmp_path / "out", tmp_path / "data"
    options = ["--seconds", "4", "--records", "200", "--out", str(out), "--data-dir", str(data), "--address", "local"]
    ended = subprocess.run([sys.executable, "-m", "rayraft.cli", "demo", *options], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    for words in (") killed", "elected leader", "acknowledged commands lost", "all equal", "writes"):
        assert words in ended.stdout
    assert "A worker died" not in ended.stdout  # Ray's own page about the kill
    assert "no acknowledged write was lost" in ended.stdout
    for workload in ("A", "W"):
        assert (out / f"throughput-{workload}.png").read_bytes().startswith(b"\x89PNG")

    outcomes = json.loads((out / "demo.json").read_text())["outcomes"]
    assert [outcome["workload"] for outcome in outcomes] == ["A", "W"]
    for outcome in outcomes:
        assert outcome["hashes_agree"]
        found = outcome["verification"]
        assert (found["keys"], found["lost"], found["damaged"], found["examples"]) == (200, 0, 0, [])
        assert found["history"]["operations"] > 0
        assert not found["history"]["violations"]
        assert outcome["new_leader"] != outcome["killed_node"]
        assert outcome["commands"] > 0
        assert outcome["back_after"] > 0
    assert not data.exists()  # the run created it

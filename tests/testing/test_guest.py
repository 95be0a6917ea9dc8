"""The sandbox works with the libraries that fake time, and leaves the process as it found it."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
@pytest.mark.parametrize("first", ["fake_first", "sandbox_first"])
@pytest.mark.parametrize("fake", ["freezegun", "time-machine", "mock"])
def test_a_sandbox_follows_a_fake_clock_and_leaves_no_trace(fake: str, first: str) -> None:
    command = [sys.executable, "-X", "faulthandler", "-m", "tests.testing.guest", fake, first]
    run = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=120)
    assert run.returncode == 0, run.stderr

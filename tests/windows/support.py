"""Run a program in the simulation of Windows."""

import os
import subprocess
import sys
from pathlib import Path

from tests.gateway.support import TOKEN

CLIENT, CLI = "tests.windows.client", "rayraft.cli"


def run(
    *arguments: str, token: str = TOKEN, ca_file: Path | str = "", stdout: int = subprocess.PIPE, exit_code: int = 0
) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.windows.simulation", *arguments],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"RAYRAFT_TOKEN": token, "RAYRAFT_CA_FILE": str(ca_file)},
        stdout=stdout,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        timeout=90,
    )
    assert (done.returncode, done.stderr) == (exit_code, ""), done.stderr
    return done.stdout

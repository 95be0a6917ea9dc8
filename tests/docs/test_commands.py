"""Every command line of the README and of the pages under docs/ can be typed as it stands."""

from __future__ import annotations

import importlib.util
import os
import re
import shlex
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rayraft.cli import all_commands, app
from tests.docs.pages import PAGES, ROOT, blocks, commands, prose

GROUP = all_commands()
NAMES = {name for group in (GROUP, *GROUP.commands.values()) for name in getattr(group, "commands", {})}
TYPED = [
    (page, command.text)
    for page in PAGES
    for block in blocks(page)
    if block.language == "console"
    for command in commands(block)
]
# And those that the text names, perhaps with NAME for a name.
LINES = TYPED + [
    (page, " ".join(code.split()))
    for page in PAGES
    for code in re.findall(r"`((?:rayraft|make|python -m) [^`]+)`", prose(page))
    if "COMMAND" not in code
]


@pytest.mark.parametrize(("page", "line"), LINES, ids=[f"{page.stem}: {line}" for page, line in LINES])
def test_a_command_line_is_right(page: Path, line: str) -> None:
    """Its commands and options exist; `test_examples.py` runs it, unless it takes minutes or changes the machine."""
    words = shlex.split(line)
    if words[0] == "rayraft":
        names = list(takewhile(lambda word: word in NAMES, words[1:]))
        options = words[1 + len(names) :]
        result = CliRunner().invoke(app, [*names, "--help", *options], env={"TERM": "dumb"})  # so nothing is run
        assert result.exit_code == 0 or "requires an argument" in result.output, result.output
        assert names or options[0].startswith("-"), f"no such command: {line}"
    elif words[0] == "make":
        subprocess.run(["make", "--dry-run", *words[1:]], cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    elif words[:2] == ["python", "-m"]:
        assert importlib.util.find_spec(words[2]) is not None
    elif words[0] == "python" and "/" in words[1]:
        assert (ROOT / words[1]).exists()


SMALL = {
    "demo": "--seconds 2 --records 200",
    "bench": "--seconds 0.3 --commands 40 --kills 1 --records 200 --callers 4 --repeats 1 --processes 1,2 --batch 50 "
    "--value-sizes 256 --group-sizes 1,3 --offered 0.5 --snapshot-keys 1000 --recovery-commands 1000 --workload put "
    "--memory-commands 1000",
    "chaos": "--minutes 0.1 --faults 'leader process'",
    "simulate": "--seeds 2",
}
LONG = sorted({line for _, line in TYPED if line.startswith(tuple(f"rayraft {name}" for name in SMALL))})
ALONE = ("--address", "--machines", " bench compare", " bench quick", "FILE", "NAME")


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(900)
@pytest.mark.parametrize("line", [line for line in LONG if not any(word in line for word in ALONE)])
def test_a_long_command_runs_in_small(line: str, tmp_path: Path) -> None:
    """What needs machines or files of its own has tests in `tests/machines` and `tests/test_cli.py`."""
    words = shlex.split(line)[1:]
    if words[0] == "chaos" and os.geteuid() != 0:
        pytest.skip("needs root, for namespaces")
    command = [sys.executable, "-m", "rayraft.cli", *words, *shlex.split(SMALL[words[0]])]
    command += ["--repeats", "1"] if "--repeats" in words else []
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert done.returncode == 0, done.stdout

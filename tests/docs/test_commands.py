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
from rayraft.lab.bench.sections.index import SECTIONS
from tests.docs.pages import PAGES, ROOT, blocks, commands, prose
from tests.machines.support import need_machines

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


@pytest.mark.long
@pytest.mark.parametrize(("page", "line"), LINES, ids=[f"{page.stem}: {line}" for page, line in LINES])
def test_documented_command_uses_only_existing_subcommands_and_options(
    page: Path, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its commands and options exist; `test_examples.py` runs it, unless it takes minutes or changes the machine."""
    words = shlex.split(line)
    if words[0] == "rayraft":
        names = list(takewhile(lambda word: word in NAMES, words[1:]))
        options = words[1 + len(names) :]
        monkeypatch.setattr("typer.rich_utils.rich_format_help", lambda **_: None)  # slow; test_cli.py renders it
        result = CliRunner().invoke(app, [*names, "--help", *options], env={"TERM": "dumb"})  # so nothing is run
        assert result.exit_code == 0 or "requires an argument" in result.output, result.output
        assert names or options[0].startswith("-"), f"no such command: {line}"
    elif words[0] == "make":
        subprocess.run(["make", "--dry-run", *words[1:]], cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    elif words[:2] == ["python", "-m"]:
        assert importlib.util.find_spec(words[2]) is not None
    elif words[0] == "python" and "/" in words[1]:
        assert (ROOT / words[1]).exists()


# Options that are appended to a line, and so override its own.
SMALL = {
    "demo": "--seconds 2 --records 200",
    "bench": "--seconds 0.3 --commands 40 --kills 1 --records 200 --callers 4 --processes 1,2 --batch 50 --runs 5 "
    "--outstanding 64 --value-sizes 256 --group-sizes 1,3 --offered 0.5 --snapshot-keys 1000 --recovery-commands 1000 "
    "--memory-commands 1000 --shards 2 --archive-gb 0.001 --archive-records 100 --disk-gb 0.002 "
    "--caller-processes 2 --array-mb 1 --pushes 2 --growth-records 2000",
    "chaos": "--minutes 0.1 --seed 7",
    "simulate": "--seeds 2",
}
LONG = sorted({line for _, line in TYPED if line.startswith(tuple(f"rayraft {name}" for name in SMALL))})
ALONE = ("--address", "--machines", " bench compare", " bench quick", "FILE", "NAME")
WORKLOAD = "recordcount=200\noperationcount=200\nreadproportion=0.5\nupdateproportion=0.5\n"


def in_parts(line: str, count: int = 4) -> list[str]:
    """Divide the sections of `--only all` among several lines. Together they take 20 minutes, even when scaled down."""
    if "--only all" not in line:
        return [line]
    return [line.replace("--only all", f"--only {','.join([*SECTIONS][first::count])}") for first in range(count)]


def scaled_down(line: str) -> list[str]:
    """Return the arguments of a line, with small sizes. Options that select what the command does are kept."""
    line = re.sub(r"--repeats \d+", "--repeats 1", line)
    line = re.sub(r"operationcount=\d+", "operationcount=200", line)
    words = shlex.split(line)[1:]
    if words[0] == "chaos" and not {"--faults", "--archive"} & set(words):
        words += ["--faults", "leader process"]
    if "rolled" in line:  # on five machines, a reboot and a rebuild take most of the time that a short run has left
        words += ["--machines", "3"]
    return words + shlex.split(SMALL[words[0]])


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize(
    "line", [part for line in LONG if not any(word in line for word in ALONE) for part in in_parts(line)], ids=str
)
def test_long_running_documented_command_succeeds_when_scaled_down(
    line: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """What needs machines or files of its own has tests in `tests/machines` and `tests/test_cli.py`."""
    assert set(re.findall(r"(\w+)://", line)) <= {"s3"}, "this URL needs a local server, or it reaches a real service"
    if "s3://" in line:
        line = re.sub(r"s3://[^/ ]+", request.getfixturevalue("s3").url(), line)
    for name in re.findall(r"workloads/\w+", line):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(WORKLOAD)
    words = scaled_down(line)
    if words[0] == "chaos" and not {"--archive", "--plan"} & set(words):
        need_machines()
    command = [sys.executable, "-m", "rayraft.cli", *words]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert done.returncode == 0, done.stdout

"""Every command line of the README and of the pages under docs/ can be typed as it stands."""

import importlib.util
import re
import shlex
import subprocess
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


@pytest.mark.long
@pytest.mark.parametrize(("page", "line"), LINES, ids=[f"{page.stem}: {line}" for page, line in LINES])
def test_documented_command_uses_only_existing_subcommands_and_options(
    page: Path, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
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

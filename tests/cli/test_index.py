"""The command index, from which `rayraft --help` lists the commands without importing them."""

import importlib
import pkgutil
import re
from typing import Any

import pytest
from typer.testing import CliRunner

from rayraft import cli
from rayraft.cli import COMMANDS_BY_PANEL, MODULE_BY_COMMAND
from tests.support import ASSERT_NO_RAY, run


def test_static_command_index_for_help_matches_the_registered_cli_commands() -> None:
    for module in pkgutil.walk_packages(cli.__path__, "rayraft.cli."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    commands: dict[str, Any] = dict(cli.all_commands().commands)
    assert not [name for name, command in commands.items() if isinstance(command, cli.CommandPlaceholder)]
    assert {
        name: (command.rich_help_panel, command.help.partition("\n\n")[0]) for name, command in commands.items()
    } == {name: (panel, summary) for panel, rows in COMMANDS_BY_PANEL.items() for name, (_, summary) in rows.items()}
    for name, command in commands.items():
        first = next(iter(getattr(command, "commands", {}).values()), command)
        assert first.callback.__module__ == MODULE_BY_COMMAND[name]


@pytest.mark.parametrize("option", ["--help", "--version"])
def test_top_level_cli_options_do_not_import_subcommand_modules_or_ray(option: str) -> None:
    run(
        f"from rayraft.cli import MODULE_BY_COMMAND, app; app([{option!r}], standalone_mode=False)",
        "assert not {*MODULE_BY_COMMAND.values(), 'rayraft.client'} & sys.modules.keys()",
        ASSERT_NO_RAY,
    )


def test_help_lists_the_essential_commands_first_and_then_all_others() -> None:
    output = CliRunner().invoke(cli.app, ["--help"], env={"COLUMNS": "200", "NO_COLOR": "1", "TERM": "dumb"}).output
    listed = re.findall(r"^│ ([a-z][\w-]*) ", output.partition("Essentials")[2], re.MULTILINE)
    assert listed[:6] == ["demo", "bench", "list", "status", "scale", "shutdown"]
    assert listed == [*MODULE_BY_COMMAND]

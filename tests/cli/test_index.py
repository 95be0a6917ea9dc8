"""The command index, from which `rayraft --help` lists the commands without importing them."""

from __future__ import annotations

import importlib
import pkgutil
from typing import Any

import pytest

from rayraft import cli
from rayraft.cli.index import COMMANDS_BY_PANEL, MODULE_BY_COMMAND
from tests.test_lazy_imports import ASSERT_NO_RAY, run


def test_the_index_matches_the_registered_commands() -> None:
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
def test_top_level_options_import_no_command(option: str) -> None:
    run(
        f"from rayraft.cli import MODULE_BY_COMMAND, app; app([{option!r}], standalone_mode=False)",
        "assert not {*MODULE_BY_COMMAND.values(), 'rayraft.client'} & sys.modules.keys()",
        ASSERT_NO_RAY,
    )

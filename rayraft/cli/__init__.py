"""The `rayraft` command-line interface. Importing a command's module registers the command.

Start with `index.py`, which lists the commands and their modules. `common.py` has the shared options and output.
"""

import importlib
from typing import TYPE_CHECKING, Any

import typer
from typer.core import TyperCommand, TyperGroup

from rayraft.cli.common import app
from rayraft.cli.index import COMMANDS_BY_PANEL, MODULE_BY_COMMAND
from rayraft.lazy import lazy_attributes

__all__ = ["all_commands", "app"]


class CommandPlaceholder(TyperCommand):
    """Represents a command in --help and in suggestions until its module is imported."""


class LazyCommandGroup(TyperGroup):
    """The top-level command group, which imports only the module of the command that it runs."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._is_formatting_help = False
        placeholders = {
            name: CommandPlaceholder(name, help=summary, rich_help_panel=panel)
            for panel, commands in COMMANDS_BY_PANEL.items()
            for name, (_, summary) in commands.items()
        }
        self.commands = {**placeholders, **self.commands}

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if isinstance(self.commands.get(cmd_name), CommandPlaceholder) and not self._is_formatting_help:
            importlib.import_module(MODULE_BY_COMMAND[cmd_name])
            self.commands = typer.main.get_group(app).commands
        return self.commands.get(cmd_name)

    def list_commands(self, ctx: Any) -> list[str]:
        return [*self.commands]

    def format_help(self, ctx: Any, formatter: Any) -> None:
        self._is_formatting_help = True
        try:
            super().format_help(ctx, formatter)
        finally:
            self._is_formatting_help = False


def all_commands() -> TyperGroup:
    """Return the `rayraft` command with all its subcommands loaded."""
    for module in MODULE_BY_COMMAND.values():
        importlib.import_module(module)
    return typer.main.get_group(app)


app.info.cls = LazyCommandGroup
if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)

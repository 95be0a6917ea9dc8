"""The `rayraft` command-line interface. Importing a command module registers its commands."""

import importlib  # noqa: I001
from typing import Any

import typer
from typer.core import TyperGroup

# The import order determines the order of the commands in --help.
from rayraft.cli import status, top, ui, events, data, coordination, jobs, flows, operations  # noqa: F401
from rayraft.cli import backup, archive, repair, monitoring, common  # noqa: F401
from rayraft.cli.common import app

__all__ = ["all_commands", "app"]


class LazyCommandGroup(TyperGroup):
    """The top-level command group, which imports the lab commands lazily."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in self.commands:
            self.list_commands(ctx)
        return self.commands.get(cmd_name)

    def list_commands(self, ctx: Any) -> list[str]:
        importlib.import_module("rayraft.cli.lab")
        lab_commands = typer.main.get_group(common.lab_app).commands
        self.commands = {"demo": lab_commands["demo"], **self.commands, **lab_commands}
        return [*self.commands]


def all_commands() -> TyperGroup:
    """Return the `rayraft` command with all its subcommands loaded."""
    group = typer.main.get_group(app)
    group.list_commands(typer.Context(group))
    return group


app.info.cls = LazyCommandGroup

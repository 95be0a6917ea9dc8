"""The `rayraft` command-line interface. Importing a command's module registers the command.

Start with `index.py`, which lists the commands and their modules. `common.py` has the shared options and output.
"""

import errno
import importlib
import io
import os
import sys
from typing import TYPE_CHECKING, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from rayraft.cli.common import app, fail
from rayraft.cli.index import COMMANDS_BY_PANEL, MODULE_BY_COMMAND, WINDOWS_COMMANDS
from rayraft.util.lazy import lazy_attributes
from rayraft.util.portability import IS_WINDOWS, unavailable_on_windows

__all__ = ["all_commands", "app"]


class CommandPlaceholder(TyperCommand):
    """Represents a command in --help and in suggestions until its module is imported."""


class LinuxOnlyCommand(TyperCommand):
    """Replaces a command on Windows, where its module may not be importable."""

    def parse_args(self, ctx: Any, args: list[str]) -> NoReturn:
        problem = str(unavailable_on_windows(f"`rayraft {self.name}`"))
        if self.name == "lock":
            problem = "`rayraft lock` needs Linux to supervise its command. On Windows, use WSL or rayraft.Lock"
        if args[-1:] == ["--help"] and "--" not in args:
            typer.echo(f"{self.help}\n\n{problem}.")
            raise typer.Exit
        fail(problem, 2)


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

    def main(self, *args: Any, **options: Any) -> Any:
        if IS_WINDOWS:
            options["windows_expand_args"] = False  # or a key or value such as * would be replaced by file names
            for stream in (sys.stdout, sys.stderr):
                if isinstance(stream, io.TextIOWrapper):  # pipes and files default to a legacy code page
                    stream.reconfigure(encoding="utf-8", errors="backslashreplace")
        return super().main(*args, **options)

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except OSError as error:
            if IS_WINDOWS and error.errno == errno.EINVAL and error.filename is None:  # its error for a closed pipe
                os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail
                raise typer.Exit(1) from None
            raise

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if IS_WINDOWS and cmd_name in self.commands.keys() - WINDOWS_COMMANDS and not self._is_formatting_help:
            return LinuxOnlyCommand(cmd_name, help=self.commands[cmd_name].help)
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

"""The `rayraft` command-line interface. Importing a command's module registers the command.

`COMMANDS_BY_PANEL` lets `rayraft --help` list the commands without importing their modules.
`common.py` has the shared options and output.
"""

import importlib
import io
import os
import sys
from typing import Any, Final, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from rayraft.cli import common
from rayraft.cli.common import app, fail
from rayraft.cli.stdout import is_closed_pipe, release_stdout
from rayraft.util.lazy import add_lazy_attributes
from rayraft.util.portability import IS_WINDOWS, unavailable_on_windows

__all__ = ["all_commands", "app"]

# By panel and name, in the order of --help: the module that registers a command, and the first line of its help.
COMMANDS_BY_PANEL: Final = {
    common.HELP_PANEL_ESSENTIALS: {
        "demo": ("lab.demo", "Kill a group's leader under load and check for data loss."),
        "bench": ("lab.bench", "Measure latency, throughput and failover time."),
        "list": ("ray_status", "List the running groups and their nodes."),
        "status": ("status", "Show the state of each node in a group, and any problems."),
        "scale": ("members", "Change the number of nodes without downtime."),
        "shutdown": ("operations", "Stop a group and keep its data on disk."),
    },
    common.HELP_PANEL_MONITORING: {
        "top": ("top", "Show a group's live throughput, latency and node states until Ctrl-C."),
        "ui": ("ui", "Serve a live web UI for all groups until Ctrl-C."),
        "events": ("events", "Show a group's recent elections, membership changes, drains, snapshots and failures."),
        "history": ("history", "List recent commands with their times, arguments and callers."),
        "monitoring": ("monitoring", "Write Prometheus alert rules and a Grafana dashboard."),
    },
    common.HELP_PANEL_OPERATIONS: {
        "start": ("operations", "Resume a stopped group from its data, with its stored class and actor options."),
        "destroy": ("operations", "Stop a group and delete its data on every machine."),
        "replace": ("members", "Replace a node with a new one, or move it to another machine."),
        "remove": ("members", "Remove a node from its group, and keep its data on disk."),
        "restart": ("operations", "Perform a rolling restart of all nodes."),
        "upgrade": ("operations", "Upgrade the object's class without downtime."),
        "reshard": ("reshard", "Change the number of shards without downtime."),
        "snapshot": ("operations", "Take a snapshot and compact the log on every node."),
        "gateway": ("gateway", "Serve the groups of a Ray cluster to clients outside it."),
        "forget": ("operations", "Forget a stopped group's data location, so that it can start empty."),
    },
    common.HELP_PANEL_DATA: {
        "get": ("data", "Print the value of a key in a KeyValue."),
        "put": ("data", "Set a key in a KeyValue."),
        "delete": ("data", "Delete a key, or a durable actor's state, from a KeyValue."),
        "scan": ("data", "List the keys and values of a KeyValue in key order."),
        "call": ("data", "Call a method on any object and print the result."),
        "watch": ("coordination", "Print an object's current contents, then stream its changes until Ctrl-C."),
    },
    common.HELP_PANEL_COORDINATION: {
        "lock": ("coordination", "Run a command while holding a lock."),
        "locks": ("coordination", "List a coordinator's locks, queues and other primitives."),
        "jobs": ("jobs", "List, retry and drop failed jobs and failed parts of batch jobs."),
        "flows": ("flows", "List, retry, cancel and delete workflow runs (rayraft.Flow)."),
    },
    common.HELP_PANEL_BACKUP: {
        "backup": ("backup", "Back up a running group to a file or to object storage."),
        "backup-info": ("backup", "Verify a backup and show its metadata."),
        "restore": ("backup", "Start a new group from a backup or an archive."),
        "archive": ("archive", "Inspect, verify and flush a continuous archive."),
    },
    common.HELP_PANEL_REPAIR: {
        "retry": ("repair", "Retry the command that a group is stuck on, or a replay that it refuses."),
        "skip": ("repair", "Skip the command that a group is stuck on."),
        "recover": ("repair", "Recover a group that has permanently lost a majority of its disks."),
    },
    common.HELP_PANEL_TESTING: {
        "chaos": ("lab.chaos", "Test a multi-machine group under injected faults."),
        "simulate": ("lab.simulate", "Test the node code against simulated networks, disks and clocks."),
        "check-history": ("lab.simulate", "Check recorded histories for linearizability."),
    },
}
# The commands that need neither Ray nor POSIX process control.
WINDOWS_COMMANDS: Final = {
    *COMMANDS_BY_PANEL[common.HELP_PANEL_DATA],
    *("status", "locks", "jobs", "flows", "monitoring"),
}
MODULE_BY_COMMAND: Final = {
    name: f"rayraft.cli.{module}" for commands in COMMANDS_BY_PANEL.values() for name, (module, _) in commands.items()
}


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

    def main(self, args: Any = None, *others: Any, **options: Any) -> Any:
        if IS_WINDOWS:
            options["windows_expand_args"] = False  # or a key or value such as * would be replaced by file names
            for stream in (sys.stdout, sys.stderr):
                if isinstance(stream, io.TextIOWrapper):  # pipes and files default to a legacy code page
                    stream.reconfigure(encoding="utf-8", errors="backslashreplace")
        try:
            return super().main(args, *others, **options)
        finally:
            if args is not None:  # the command is not this process's own command line, so its caller continues
                release_stdout()

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except OSError as error:
            if IS_WINDOWS and is_closed_pipe(error):  # elsewhere, Typer handles this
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
add_lazy_attributes(__name__)

"""The application, and what its commands share: options, help texts, output and the handling of errors."""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import logging
import os
import re
import signal
import sys
import textwrap
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Annotated, Any, Final, NoReturn, TypeVar, cast

import typer
from rich.console import Console
from rich.markup import escape

import rayraft
from rayraft.console import make_console, table
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.machine.user_class import plain_class
from rayraft.ray.settings import SIZES, bad_size

Function = TypeVar("Function", bound=Callable[..., Any])

# Headings of `rayraft --help`.
TRY: Final = "Try it"
OPERATE: Final = "Look at groups and change them"
DATA: Final = "Read and write data"
COORDINATE: Final = "Coordinate programs"
BACK_UP: Final = "Backups"
REPAIR: Final = "Repair a group that does not serve"
MEASURE: Final = "Measure and test rayraft itself"

EXIT_CODES: Final = "0 when done, 1 when it failed, 2 for a wrong argument or option."


lab = typer.Typer(rich_markup_mode="rich")  # the commands of `rayraft.cli.lab`
app = typer.Typer(
    name="rayraft",
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_show_locals=False,
    add_completion=False,
)
err = Console(stderr=True, highlight=False, soft_wrap=True)
out = Console(highlight=False, soft_wrap=True)


def command(
    panel: str | None, name: str | None = None, exit_codes: str = EXIT_CODES, group: typer.Typer = app
) -> Callable[[Function], Function]:
    """Register a function as a command, which --help lists below ``panel``; its docstring is the help text."""

    def register(function: Function) -> Function:
        help_text = help_of(function.__doc__, exit_codes)
        owner = lab if panel in (TRY, MEASURE) else group
        owner.command(name, help=help_text, rich_help_panel=panel)(one_line_errors(function))
        return function

    return register


def subcommands(name: str, panel: str, help: str) -> typer.Typer:
    """Register a command that has commands below it, and return it as their ``group``."""
    group = typer.Typer(no_args_is_help=True)
    app.add_typer(group, name=name, help=help_of(help), rich_help_panel=panel)
    return group


def help_of(docstring: str | None, exit_codes: str = EXIT_CODES) -> str:
    """The help text of a command: each paragraph as one line, which the terminal wraps, but for indented ones."""

    def flow(paragraph: str) -> str:
        if paragraph.startswith("  "):  # a list; \b has Typer keep its lines
            return "\b" + textwrap.dedent(paragraph)
        return " ".join(paragraph.split())

    paragraphs = inspect.cleandoc(docstring or "").split("\n\n")
    return "\n\n".join([*map(flow, paragraphs), f"Exit code: {exit_codes}"])


def flag(*names: str, help: str, panel: str | None = None) -> Any:
    """An option without a value. Typer would show one, <bool>."""
    return typer.Option(*names, help=help, metavar="", rich_help_panel=panel)


def odd(nodes: int) -> int:
    if nodes not in SIZES:
        raise typer.BadParameter(str(bad_size(nodes)))
    return nodes


Address = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address of the Ray cluster. Default: RAY_ADDRESS, or else the cluster on this machine.",
    ),
]
Group = Annotated[str, typer.Argument(metavar="NAME", help="Name of the group; `rayraft list` shows all.")]
Nodes = Annotated[
    int,
    typer.Option(metavar="N", help="Nodes of the group, each with a copy of the data: 1, 3, 5, 7 or 9.", callback=odd),
]
Timeout = Annotated[
    float, typer.Option(metavar="SECONDS", help="Give up after this many seconds. Raise it for gigabytes of data.")
]
AsJson = Annotated[bool, flag("--json", help="Print JSON, for programs.")]
Yes = Annotated[bool, flag("--yes", help="Do not ask for confirmation.")]


def find_class(path: str) -> type:
    """Return the class ``module:Class``; like `python`, look for the module in this directory, too.

    Raises BadConfiguration.
    """
    module, _, name = path.partition(":")
    import_from_here()
    try:
        found = getattr(importlib.import_module(module), name)
    except Exception as error:  # the module may raise anything
        raise BadConfiguration(
            f"{path!r} gives no class ({type(error).__name__}: {error}): write it as package.module:Class. A module "
            "that is a program too does its work below `if __name__ == '__main__':`, or has the class in another file"
        ) from error
    try:
        return plain_class(found)
    except BadConfiguration:
        raise BadConfiguration(f"{path!r} is not a class: write it as package.module:Class") from None


def import_from_here() -> None:
    """Find modules in this directory: `python` does, but an installed command looks beside itself."""
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


def print_json(value: Any) -> None:
    typer.echo(json.dumps(value, indent=2, default=repr))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    found = table("", *columns)
    for row in rows:
        found.add_row(*(escape(str(cell)) for cell in row))
    make_console().print(found)


def format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))


def plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count > 1)}"


def fail(message: str, code: int = 1) -> NoReturn:
    """Print an error, and end the command with this exit code."""
    err.print(f"[bold red]error:[/] {escape(message)}")
    raise typer.Exit(code) from None


def one_line_errors(function: Function) -> Function:
    """Have a command print rayraft's own errors as one line, and exit with code 2 for a wrong option, else with 1."""

    @functools.wraps(function)
    def run(*args: Any, **options: Any) -> Any:
        try:
            return function(*args, **options)
        except RayraftError as error:
            fail(_for_the_shell(str(error), options), 2 if isinstance(error, BadConfiguration) else 1)

    return cast("Function", run)


def _for_the_shell(message: str, options: Collection[str]) -> str:
    """The message in one line. It names an argument such as ``allow_downtime=True`` as the option --allow-downtime."""

    def option(found: re.Match[str]) -> str:
        name = found[1].removesuffix("_s")
        return f"--{name.replace('_', '-')}" if name in options else found[0]

    return re.sub(
        r"(?:\bray\.init\(|\bhandle\.options\()?\b(\w+)=(?:True|\.\.\.)\)?", option, " ".join(message.split())
    )


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"rayraft {rayraft.__version__}")
        raise typer.Exit


@app.callback(
    help="Keep a Python object alive while processes, disks and machines fail.\n\n"
    "Several nodes, which are actors in a Ray cluster, each keep a copy of the object. Together they are a group and "
    "have a name. A program starts a group with rayraft.start(...); the commands below work on groups that run."
)
def main(
    version: Annotated[
        bool,
        typer.Option("--version", help="Print the version and exit.", callback=_version, is_eager=True, metavar=""),
    ] = False,
) -> None:
    log = logging.getLogger("rayraft")
    if not log.hasHandlers() and logging.lastResort is not None:  # show warnings only
        log.addHandler(logging.lastResort)
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _exit)


def _exit(number: int, _: Any) -> None:
    """End by an exception, as Ctrl-C does, so that a command removes the machines, mounts and directories it made."""
    sys.exit(128 + number)

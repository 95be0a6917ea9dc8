"""The Typer application and shared command helpers: options, help text, output and error handling."""

import dataclasses
import enum
import functools
import importlib
import inspect
import logging
import os
import re
import signal
import sys
import textwrap
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, Literal, NoReturn, TypeVar, cast

import typer
from typer.core import TyperCommand

import rayraft
from rayraft.cli.json_output import format_json
from rayraft.cli.stdout import print_data, reserve_stdout
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.machine.user_class import unwrap_user_class
from rayraft.util.console import TextConsole, make_console, make_table, plain
from rayraft.util.parameters import OPTION_VALUE
from rayraft.util.text import printable_lines

Function = TypeVar("Function", bound=Callable[..., Any])

# Section headings in `rayraft --help`.
HELP_PANEL_ESSENTIALS: Final = "Essentials"
HELP_PANEL_MONITORING: Final = "Monitoring"
HELP_PANEL_OPERATIONS: Final = "Operations"
HELP_PANEL_DATA: Final = "Data"
HELP_PANEL_COORDINATION: Final = "Locks, jobs and workflows"
HELP_PANEL_BACKUP: Final = "Backups and archives"
HELP_PANEL_REPAIR: Final = "Repair an unavailable group"
HELP_PANEL_TESTING: Final = "Test rayraft itself"

EXIT_CODES_HELP: Final = "0 on success, 1 on failure, 2 on a usage error."

app = typer.Typer(
    name="rayraft",
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_show_locals=False,
    add_completion=False,
)
stderr_console = TextConsole(stderr=True, highlight=False, soft_wrap=True)
stdout_console = TextConsole(highlight=False, soft_wrap=True)


def command(
    panel: str | None,
    name: str | None = None,
    exit_codes: str = EXIT_CODES_HELP,
    group: typer.Typer = app,
    cls: type[TyperCommand] = TyperCommand,
) -> Callable[[Function], Function]:
    """Register a function as a command listed under ``panel`` in --help. Its docstring is the help text.

    The first parameter may be a dataclass, such as `connection.Target`, whose fields are then parameters of the
    command.

    A data command, and any command that is given --json, must write its output with `print_data` or `print_json`.
    """

    def register(function: Function) -> Function:
        help_text = build_help(function.__doc__, exit_codes)
        callback = with_one_line_errors(_with_fields_as_parameters(function))
        callback = _with_reserved_stdout(callback, always=panel == HELP_PANEL_DATA)
        group.command(name, cls=cls, help=help_text, rich_help_panel=panel)(callback)
        return function

    return register


def _with_fields_as_parameters(function: Callable[..., Any]) -> Callable[..., Any]:
    """Expand a first parameter that is a dataclass. Its first field takes its place, and the others go last."""
    first, *others = inspect.signature(function).parameters.values()
    if not (isinstance(first.annotation, type) and dataclasses.is_dataclass(first.annotation)):
        return function
    fields = inspect.signature(first.annotation).parameters

    @functools.wraps(function)
    def run(**options: Any) -> Any:
        values = {name: options.pop(name) for name in fields}
        return function(first.annotation(**values), **options)

    leading, *trailing = fields.values()
    run.__signature__ = inspect.Signature([leading, *others, *trailing])  # type: ignore[attr-defined]
    return run


def _with_reserved_stdout[Function: Callable[..., Any]](function: Function, *, always: bool) -> Function:
    @functools.wraps(function)
    def run(*args: Any, **options: Any) -> Any:
        if always or options.get("as_json"):
            reserve_stdout()
        return function(*args, **options)

    return cast("Function", run)


def subcommands(name: str, panel: str, help: str) -> typer.Typer:
    """Register a command group and return it, to be passed as ``group`` to `command`."""
    group = typer.Typer(no_args_is_help=True)
    app.add_typer(group, name=name, help=build_help(help), rich_help_panel=panel)
    return group


def build_help(docstring: str | None, exit_codes: str = EXIT_CODES_HELP) -> str:
    """Build a command's help text. Paragraphs are unwrapped for the terminal to reflow, unless they are indented."""

    def flow(paragraph: str) -> str:
        if paragraph.startswith("  "):  # a list; \b makes Typer preserve the line breaks
            return "\b" + textwrap.dedent(paragraph)
        return " ".join(paragraph.split())

    paragraphs = inspect.cleandoc(docstring or "").split("\n\n")
    return "\n\n".join([*map(flow, paragraphs), f"Exit code: {exit_codes}"])


def argument(metavar: str, help: str, **checks: Any) -> Any:
    """Return a positional argument. ``checks`` are Typer's, such as ``min`` or ``callback``."""
    return typer.Argument(metavar=metavar, help=help, **checks)


def option(metavar: str, help: str, *names: str, panel: str | None = None, **checks: Any) -> Any:
    """Return an option that takes a value. ``names`` replaces the flag that is derived from the parameter's name."""
    return typer.Option(*names, metavar=metavar, help=help, rich_help_panel=panel, **checks)


def flag(*names: str, help: str, panel: str | None = None) -> Any:
    """Return a Boolean option without the <bool> placeholder that Typer would show."""
    return typer.Option(*names, help=help, metavar="", rich_help_panel=panel)


def was_given(context: typer.Context, parameter: str) -> bool:
    """Return whether the user set a parameter, even if to its default."""
    source = context.get_parameter_source(parameter)
    return source is not None and source.name != "DEFAULT"


def check_node_count(nodes: int) -> int:
    from rayraft.ray.settings import GROUP_SIZES, invalid_group_size_error  # too slow to import for --help

    if nodes not in GROUP_SIZES:
        raise typer.BadParameter(str(invalid_group_size_error(nodes)))
    return nodes


RayAddressOption = Annotated[
    str | None,
    option(
        "HOST:PORT", "Address of the Ray cluster. Default: RAY_ADDRESS if set, otherwise the cluster on this machine."
    ),
]
GroupNameArgument = Annotated[str, argument("NAME", "Name of the group, as shown by `rayraft list`.")]
NodeCountOption = Annotated[
    int, option("N", "Number of nodes, each holding a replica: 1, 3, 5, 7 or 9.", callback=check_node_count)
]
TimeoutOption = Annotated[
    float, option("SECONDS", "Timeout for the whole operation. Increase it for gigabytes of data.")
]


class ReplayCheckChoice(enum.StrEnum):
    STRICT = "strict"
    OUTCOMES = "outcomes"
    OFF = "off"

    @property
    def level(self) -> Literal["strict", "outcomes", "off"]:
        return self.value


ReplayCheckOption = Annotated[
    ReplayCheckChoice | None,
    typer.Option(
        help="What a replay of the log may accept, as in the setting replay_check: outcomes accepts changed "
        "packages, results and states, and off also a command that raises only now or only at first. Both can lose "
        "acknowledged writes."
    ),
]
JsonFlag = Annotated[bool, flag("--json", help="Print the output as JSON.")]
SkipConfirmationFlag = Annotated[bool, flag("--yes", help="Do not ask for confirmation.")]


def find_class(path: str) -> Any:
    """Import and return the class ``module:Class``, with any ``@ray.remote``. The current directory is searched too.

    Raises BadConfiguration if the import fails or the result is not a class.
    """
    module, _, name = path.partition(":")
    add_cwd_to_path()
    try:
        cls = getattr(importlib.import_module(module), name)
    except Exception as error:  # importing user code can raise anything
        raise BadConfiguration(
            f"cannot import {path!r} ({type(error).__name__}: {error}): use the form package.module:Class. If the "
            "module is also a script, guard its top-level code with `if __name__ == '__main__':` or move the class "
            "to another file"
        ) from error
    try:
        unwrap_user_class(cls)
    except BadConfiguration:
        raise BadConfiguration(f"{path!r} is not a class: use the form package.module:Class") from None
    return cls


def add_cwd_to_path() -> None:
    """Add the current directory to `sys.path`, as `python` does. An installed entry point does not."""
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


def print_json(value: Any, *, indent: int | None = 2) -> None:
    print_data(format_json(value, indent))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    output = make_table("", *columns)
    for row in rows:
        output.add_row(*(plain(str(cell)) for cell in row))
    make_console().print(output)


def echo(message: object, *, err: bool = False) -> None:
    """Print a message for people as it is, except that control characters are escaped."""
    typer.echo(printable_lines(str(message)), err=err)


def warn(message: str, *, err: bool = True) -> None:
    console = stderr_console if err else stdout_console
    console.print(plain("warning:", "yellow"), plain(message))


def print_error(message: str) -> None:
    stderr_console.print(plain("error:", "bold red"), plain(message))


def format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))


def fail(message: str, code: int = 1) -> NoReturn:
    """Print an error message and exit with ``code``."""
    print_error(message)
    raise typer.Exit(code) from None


def with_one_line_errors[Function: Callable[..., Any]](function: Function) -> Function:
    """Wrap a command to print a rayraft error as one line, with any code below. Exit with 1, or 2 for wrong usage."""

    @functools.wraps(function)
    def run(*args: Any, **options: Any) -> Any:
        try:
            _reject_misplaced_url(options)
            for name, value in options.items():
                if isinstance(value, float):  # "nan" parses as a float
                    OPTION_VALUE.check(f"--{name.replace('_', '-')}", value)
            return function(*args, **options)
        except RayraftError as error:
            fail(_format_error_for_cli(str(error), options), 2 if isinstance(error, BadConfiguration) else 1)

    return cast("Function", run)


def _reject_misplaced_url(options: Mapping[str, Any]) -> None:
    """Raise BadConfiguration for a gateway's URL where Ray is needed. Commands that accept one have --ca-file."""
    from rayraft.gateway.url import SCHEME, is_url, parse_url  # too slow to import for --help

    if str(options.get("address")).startswith(f"{SCHEME}://"):
        raise BadConfiguration(
            "--address takes the HOST:PORT of a Ray cluster, not a gateway's URL. Administration needs Ray, so run it "
            "on the cluster. Data commands, such as get and status, take the URL in place of NAME"
        )
    if is_url(options.get("name")) and "ca_file" not in options:
        raise BadConfiguration(
            "administration needs Ray, so this command does not accept a gateway's URL. Run it with the name "
            f"{parse_url(options['name'])[1]!r} instead, on a machine of the Ray cluster or with --address HOST:PORT"
        )


def _format_error_for_cli(message: str, options: Collection[str]) -> str:
    """Collapse the prose of a message, and keep its code as it is: the indented lines after a colon."""
    parts = re.split(r"(?<=:)\n+((?:    .*(?:\n+|$))+)", message)
    parts[0::2] = [_format_prose_for_cli(prose, options) for prose in parts[0::2]]
    return "\n\n".join(part.rstrip() for part in parts if part)


def _format_prose_for_cli(message: str, options: Collection[str]) -> str:
    """Collapse text to one line, rewriting arguments as options: ``allow_downtime=True`` to --allow-downtime."""

    def option_name(parameter: str) -> str:
        return f"--{parameter.replace('_', '-')}"

    def as_option(match: re.Match[str]) -> str:
        name = option_name("token_file" if match[1] == "token" else match[1].removesuffix("_s"))
        return name if name in map(option_name, options) else match[0]

    line = " ".join(filter(None, map(str.strip, message.split("\n"))))
    return re.sub(r"(?:\bray\.init\(|\bhandle\.options\()?\b(\w+)=(?:True|\.\.\.)\)?", as_option, line)


class _EchoHandler(logging.Handler):
    """Prints log records to standard error. They can quote stored data."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            echo(self.format(record), err=True)
        except Exception:  # as for any handler, a closed stream must not fail the code that logs
            self.handleError(record)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"rayraft {rayraft.__version__}")
        raise typer.Exit


@app.callback(
    help="Keep a Python object available through process, disk and machine failures.\n\n"
    "A group is a named set of nodes. Each node is a Ray actor that holds a replica of the object. Start a group from "
    "Python with rayraft.start(...), then manage it with the commands below."
)
def main(
    version: Annotated[
        bool,
        typer.Option(
            "--version", help="Print the version and exit.", callback=_print_version, is_eager=True, metavar=""
        ),
    ] = False,
) -> None:
    log = logging.getLogger("rayraft")
    if not log.hasHandlers():
        log.addHandler(_EchoHandler(logging.WARNING))
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _exit_on_signal)


def _exit_on_signal(number: int, _: Any) -> None:
    """Exit by raising, as Ctrl-C does, so that the command cleans up its simulated machines, mounts and directories."""
    sys.exit(128 + number)

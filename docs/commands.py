"""The page of the site that says what `rayraft --help` says."""

from __future__ import annotations

import re
from collections.abc import Iterator
from textwrap import fill
from typing import Any

from rayraft.cli import all_commands

HEAD = """# Commands

What `rayraft COMMAND --help` says, for all commands.

They find the Ray cluster by `--address`, by the environment variable `RAY_ADDRESS`, or on this machine.
"""


def page() -> str:
    group = all_commands()
    panels: dict[str, list[str]] = {}
    for name, command in group.commands.items():
        panels.setdefault(command.rich_help_panel or "Others", []).append(
            "\n".join(_command(f"rayraft {name}", command))
        )
    return HEAD + "".join(f"\n## {title}\n\n" + "\n".join(parts) for title, parts in panels.items())


def _command(name: str, command: Any) -> Iterator[str]:
    arguments = [param for param in command.params if not param.opts[0].startswith("-")]
    options = [param for param in command.params if param.opts[0].startswith("-") and not param.hidden]
    usage = " ".join([name, *(_metavar(argument) for argument in arguments), *["[OPTIONS]"] * bool(options)])
    yield f"### {name}\n\n```text\n{usage}\n```\n\n{_prose(command.help)}"
    if arguments or options:
        yield "| | default | |\n| --- | --- | --- |"
        yield from (f"| `{_metavar(argument)}` | | {_cell(argument.help)} |" for argument in arguments)
        yield from map(_option, options)
        yield ""
    for sub, subcommand in getattr(command, "commands", {}).items():
        yield from _command(f"{name} {sub}", subcommand)


def _metavar(param: Any) -> str:
    return str(param.metavar or param.name.upper())


def _option(option: Any) -> str:
    names = "`, `".join([*option.opts[:1], *option.secondary_opts[:1]])
    value = "" if option.is_flag else f" {_metavar(option)}"
    shown = option.show_default if isinstance(option.show_default, str) else option.default
    default = "" if shown is None or option.is_flag else f"`{_text(shown)}`"
    if option.required:
        default = "required"
    elif option.secondary_opts:
        default = f"`{option.opts[0] if option.default else option.secondary_opts[0]}`"
    return f"| `{names}{value}` | {default} | {_cell(option.help)} |"


def _text(value: Any) -> str:
    return str(getattr(value, "value", value))


def _cell(text: str | None) -> str:
    return " ".join((text or "").split()).replace("|", "\\|")


def _prose(text: str) -> str:
    """Paragraphs. Those that begin with a backspace are not wrapped on a terminal, nor here."""
    parts = [part.strip("\n ") for part in re.split(r"\n\s*\n", text.strip("\n "))]
    return (
        "\n\n".join(f"```text\n{part[1:].strip()}\n```" if part[0] == "\b" else fill(part, 120) for part in parts)
        + "\n"
    )

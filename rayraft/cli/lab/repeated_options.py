"""Handle an option that is given more than once. The parser alone would silently keep its last value."""

import copy
from collections.abc import Collection
from typing import Any

from rayraft.cli.common import warn


def typed_values(command: Any, context: Any, words: list[str]) -> dict[str, list[Any]]:
    """Return all the values that ``words`` give to each option of the command that takes only one."""
    collector = copy.copy(command)
    collector.params = [copy.copy(each) for each in command.params]
    for each in collector.params:
        each.multiple = True
    values, _, _ = collector.make_parser(context).parse_args(args=[*words])
    return {each.name: values[each.name] for each in command.params if each.name in values and not each.multiple}


def combine_repeats(context: Any, typed: dict[str, list[Any]], lists: Collection[str]) -> None:
    """Join the values of each repeated option in ``lists`` with commas. Warn about any other repeated option."""
    for option in context.command.params:
        values = [*dict.fromkeys(typed.get(option.name, ()))]
        if len(values) < 2:
            continue
        if option.name in lists:
            context.params[option.name] = ",".join(values)
            continue
        used = typed[option.name][-1]
        ignored = ", ".join(_as_typed(option, value) for value in values if value != used)
        warning = f"{ignored} is ignored: the option takes one value, so the last, {_as_typed(option, used)}, is used"
        warn(warning)


def _as_typed(option: Any, value: str | bool) -> str:
    if isinstance(value, bool):
        return str(option.opts[0] if value else option.secondary_opts[0])
    return f"{option.opts[0]} {value}"

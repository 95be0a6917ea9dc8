"""Tell the changes that commands make to the thread's decimal context from those of imports and constructors."""

import decimal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

DECIMAL_KEY = "decimal", "getcontext()"  # among a snapshot's variables, where the previous release ignores it
_FIELDS = "prec", "rounding", "Emin", "Emax", "capitals", "clamp"  # not the flags, which queries set too


class DecimalContext:
    """Commands work on the thread's own context, so this adds nothing to a call."""

    def __init__(self) -> None:
        self._initial: dict[str, Any] = {}  # the fields that any process has before its first command

    def changes(self) -> dict[str, Any]:
        current = read_decimal_fields()
        return {name: current[name] for name, value in self._initial.items() if current[name] != value}

    def reset(self) -> None:
        self._initial = self._initial or read_decimal_fields()
        write_decimal_fields(self._initial)

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Run code that every process runs. The changes of commands stay on top of what it sets."""
        changes = self.changes()
        self.reset()
        try:
            yield
        finally:
            self._initial = read_decimal_fields()
            write_decimal_fields(changes)


def read_decimal_fields() -> dict[str, Any]:
    context = decimal.getcontext()
    return {name: getattr(context, name) for name in _FIELDS} | {"traps": dict(context.traps)}


def write_decimal_fields(fields: Mapping[str, Any]) -> None:
    for name, value in fields.items():
        setattr(decimal.getcontext(), name, value)

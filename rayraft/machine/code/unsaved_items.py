"""Notice data that a snapshot would omit: the items of a global or class attribute that cannot be saved as a whole.

An item that cannot be pickled itself, such as a connection, belongs to the process, and so does None in its place.
The exception is an SQLite database in memory, whose rows exist nowhere else.
"""

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from itertools import islice
from queue import Queue
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.modules import Overlay
from rayraft.machine.code.variables import MAX_SEARCHED_ITEMS, Variable, names_used_by, one_per_attribute
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.wire.requests import HIDDEN_VARIABLE_RULES

# By the ID of a variable's holder, and its name. Versions of a class share the modules whose source is the same.
_first_digests_in_process: dict[tuple[int, str], tuple[Variable, bytes | None]] = {}


class UnsavedItems:
    """The containers among some variables, with digests of their first items."""

    def __init__(
        self, cls: type, overlay: Overlay | None, variables: Collection[Variable], is_data: Callable[[Any], bool]
    ) -> None:
        """Without an ``overlay``, the variables are those of a test, and outlast the object."""
        self._is_data = is_data
        self._first: list[tuple[Variable, bytes | None]] = []
        self._database_holders: list[Variable] = []
        if overlay is None or not variables:
            return
        self.watch_databases(cls, overlay, variables)
        for variable in one_per_attribute(variables):
            identity = variable.identity
            if identity not in _first_digests_in_process:
                _first_digests_in_process[identity] = variable, self._digest(variable.read())
            if variable.name not in self._rebuilt and not variable.is_view:
                self._first.append(_first_digests_in_process[identity])

    def watch_databases(self, cls: type, overlay: Overlay | None, variables: Collection[Variable]) -> None:
        self._rebuilt = names_used_by(cls, overlay, "__setstate__")
        if any(map(_is_from_sqlite, (each.read() for each in one_per_attribute(variables)))):
            self._database_holders = [*variables]

    def _digest(self, container: Any) -> bytes | None:
        """Hash the items that could be saved. Return None for anything but a container."""
        kind = type(container)
        if not issubclass(kind, (dict, list, set, deque, Queue)):
            return None
        with suppress(Exception):  # this runs the container's own methods
            values = container.queue if issubclass(kind, Queue) else container
            items = values.items() if issubclass(kind, dict) else ((None, value) for value in values)
            present = [item for item in items if item[1] is not None]
            data = present if self._is_data(present) else [*filter(self._is_data, present)]
            if issubclass(kind, dict):
                return content_digest(dict(data))
            return content_digest(set(data) if issubclass(kind, set) else data)
        return None

    def refusing_rows(self, command: Callable[..., Any]) -> Callable[..., Any]:
        """Make a command raise BadCall if it writes to a database in memory that one of the variables holds."""

        def run(*args: Any, **kwargs: Any) -> Any:
            before = {database: database.total_changes for database in self._databases()}
            result = command(*args, **kwargs)
            for database, name in self._databases().items():
                is_written = database.total_changes != before.get(database, 0)
                if is_written and not APPLY_CONTEXT.predates(HIDDEN_VARIABLE_RULES):
                    database.rollback()
                    raise BadCall(
                        f"the command has written to {name}, an SQLite database in memory that a restart would lose. "
                        "Keep the connection in an attribute of self, save its serialize() in __getstate__, and pass "
                        "that to deserialize() of a new connection in __setstate__"
                    )
            return result

        return run if self._database_holders else command

    def _databases(self) -> dict[Any, str]:
        """Return the open connections to memory, each with the name of a variable that holds it."""
        sqlite = sys.modules["sqlite3"]
        found = {}
        for variable in one_per_attribute(self._database_holders):
            value = variable.holder.results() if variable.is_cache else variable.read()
            for each in islice(value.values(), MAX_SEARCHED_ITEMS) if type(value) is dict else [value]:
                database: Any = each.connection if type(each) is sqlite.Cursor else each
                if issubclass(type(database), sqlite.Connection) and variable.name not in self._rebuilt:
                    with suppress(sqlite.Error):  # it is closed
                        if not database.execute("select 1 from pragma_database_list where file != ''").fetchall():
                            found[database] = variable.name
        return found

    def changed_names(self, saved: Collection[Any]) -> list[str]:
        """Return the variables whose items have changed, although they are not among the ``saved`` values."""
        saved_ids = set(map(id, saved))
        for value in saved:
            if type(value) is dict:  # it may be the attributes of an instance
                saved_ids.update(map(id, value.values()))
        return sorted(
            variable.name
            for variable, first in self._first
            if first and id(variable.read()) not in saved_ids and self._digest(variable.read()) not in (first, None)
        )


def _is_from_sqlite(value: Any) -> bool:
    sqlite = sys.modules.get("sqlite3")
    if sqlite is None:
        return False
    parts = value.values() if type(value) is dict else [value]
    return any(each is sqlite or each is sqlite.connect or type(each).__module__ == "sqlite3" for each in parts)


def describe_unsaved(cls: type, names: Iterable[str]) -> str:
    return (
        f"{cls.__name__} has changed the items of {', '.join(names)}, but that global or class attribute cannot be "
        "saved, because it is a blocking queue or also holds something like a connection or a handle. Keep the data "
        "in an attribute of self, and the rest in a variable with another name"
    )

"""Store the changes that commands make through a kept reference to a `DiskDict` value, as in ``self.last.append(x)``.

A value is *kept* while the object's attributes lead to it, or to a part of it that can change. Its table then holds
the very object, hands it to the commands that read its row, and stores it again after each command. A pickle of the
state includes the kept values, so they stay shared with the attributes across snapshots, rollbacks and upgrades.

Reference counts rule out most values cheaply. They can differ between nodes, so a search of the object decides.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Protocol

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.references import changeable_parts, reachable_parts, shared_parts

MAX_KEPT_VALUES = 1_024  # each costs every command some tens of microseconds


class KeepingTable(Protocol):
    kept: dict[bytes, Any]  # by row

    def open_kept_values(self) -> None: ...


type Row = tuple[KeepingTable, bytes]


class KeptValues:
    """The tables of one replica that have kept values."""

    def __init__(self) -> None:
        self.is_enabled = False  # only for a user's class, and not for an entry that an older version logged
        self.tables: set[KeepingTable] = set()  # those whose ``kept`` is not empty
        self._confirmed: list[KeepingTable] = []  # those that are known to belong to the object, not to a copy of it
        self._count = 0
        self._promising_attributes: set[str] = set()  # those in which a search has succeeded

    def enable(self, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        if self.tables and not is_enabled:
            self._keep_only([])

    def open_all(self) -> None:
        """Have the kept values stored along with those that the command has opened."""
        for table in self._confirmed:
            table.open_kept_values()

    def settle(self, obj: Any, call: Any = None) -> None:
        """Keep only the values that ``obj`` leads to. ``call`` may still refer to the command's arguments."""
        if not self.tables:
            return
        shared = shared_parts([call, *(table.kept for table in self.tables)])
        rows_by_part: defaultdict[int, list[Row]] = defaultdict(list)
        for table in self.tables if shared else ():
            for row_key, value in table.kept.items():
                for part in shared & changeable_parts(value):
                    rows_by_part[part].append((table, row_key))
        self._keep_only(self._rows_reached_from(obj, rows_by_part) if rows_by_part else [])

    def settle_after_command(self, obj: Any, call: Any) -> None:
        """Like `settle`, but raise ValueError if the command has added to a number that is too large."""
        count_before = self._count
        self.settle(obj, call)
        if self._count > max(count_before, MAX_KEPT_VALUES):
            raise ValueError(
                f"the attributes of {type(obj).__name__} refer to {self._count:,} values of a DiskDict, or to parts of "
                f"them, but the limit is {MAX_KEPT_VALUES:,}, because every command must store them again. This "
                "command's changes were stored. Keep the keys in place of the values, or use copy.deepcopy(value)"
            )

    def _keep_only(self, rows: list[Row]) -> None:
        kept: defaultdict[KeepingTable, dict[bytes, Any]] = defaultdict(dict)
        for table, row_key in rows:
            kept[table][row_key] = table.kept[row_key]
        for table in self.tables:
            table.kept = kept.get(table, {})
        self.tables.intersection_update(kept)  # in place, because the loop over the calls holds this set
        self._confirmed = list(kept)
        self._count = len(rows)

    def _rows_reached_from(self, obj: Any, rows_by_part: dict[int, list[Row]]) -> list[Row]:
        """Return the rows for which ``obj`` leads to both the table and one of the parts."""
        missing_rows = {row for rows in rows_by_part.values() for row in rows}
        missing_tables = {table for table, _ in missing_rows}
        found = []
        for attribute, part in self._parts_of(obj):
            if hasattr(type(part), "_is_disk_dict") and part._table in missing_tables:
                missing_tables.remove(part._table)
                self._promising_attributes.add(attribute)
            for row in rows_by_part.get(id(part), ()):
                if row in missing_rows:
                    missing_rows.remove(row)
                    found.append(row)
                    self._promising_attributes.add(attribute)
            if not missing_rows and not missing_tables:
                break
        # Table numbers differ between nodes, but their order does not, so all nodes store the rows in the same order.
        return sorted((row for row in found if row[0] not in missing_tables), key=lambda row: row[1])

    def _parts_of(self, obj: Any) -> Iterator[tuple[str, Any]]:
        """Yield each part with the attribute that leads to it. Their order affects only the time of a search."""
        attributes = attributes_of(obj)
        seen = {id(obj)}  # so that a reference back to the object does not lead to the other attributes
        for name in sorted(attributes, key=lambda name: name not in self._promising_attributes):
            for part in reachable_parts(attributes[name], seen):
                yield name, part
        seen.remove(id(obj))
        for part in reachable_parts(obj, seen):  # it may be a container itself
            yield "", part

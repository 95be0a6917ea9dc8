"""Read the rows of a move in pages, and store them in another shard. Logs contain pickled pages.

Records on disk move as they are stored, so a value need not unpickle. Rows in memory all go in the first page, which
preserves their order and the references between them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.disk.keys import decode_key
from rayraft.machine.disk.values import decode_record
from rayraft.machine.pickling.recursion import with_deep_stack
from rayraft.machine.pickling.unpicklable import is_picklable
from rayraft.machine.sharding.moves.definitions import Definition, dumps_with_definitions
from rayraft.machine.sharding.moves.index import SlotView
from rayraft.machine.sharding.moves.partitions import add_metadata, containers_of, is_key_value, read_metadata

MAX_PAGE_ROWS = 2_000
_IDEMPOTENCY_KEYS = "idempotency keys"  # in the metadata, where no attribute has this name


class Page(NamedTuple):
    """It is pickled as a plain tuple. A cursor is the attribute, slot and encoded key of the last row that was read."""

    start: Any  # the cursor before this page; None for the first
    end: Any  # the cursor after it; None for the last
    in_memory: dict[str, Any]  # by attribute: a dict of rows, or a list of a set's members
    on_disk: dict[str, tuple[list[type], dict[bytes, bytes]]]  # by attribute: the table's classes, and its records
    metadata: dict[str, Any]  # by attribute; the last page may also have `_IDEMPOTENCY_KEYS`
    fences: dict[str, int]  # in the last page
    total: tuple[int, ...]  # in the last page: the source's `Tally` of the whole move
    disk_attributes: list[str]
    definitions: Sequence[Definition] = ()  # added by `encode_page`

    @property
    def row_count(self) -> int:
        return sum(map(len, self.in_memory.values())) + sum(len(records) for _, records in self.on_disk.values())

    def matches(self, view: SlotView) -> bool:
        """Return whether the target has what the source has. Only rows that are on disk in both have record hashes."""
        compared = 3 if self.disk_attributes == sorted(view.on_disk) else 2
        return view.tally()[:compared] == self.total[:compared]

    def row_keys(self) -> Iterator[tuple[str, list[Any]]]:
        yield from ((name, list(rows)) for name, rows in self.in_memory.items())
        yield from ((name, [*map(decode_key, records)]) for name, (_, records) in self.on_disk.items())


def read_page(
    obj: Any, services: Services, view: SlotView, start: Any, max_bytes: int, now: int, *, with_all_slots: bool
) -> Page:
    """Return the page after the cursor ``start``. It exceeds ``max_bytes`` on disk by at most one row.

    ``with_all_slots`` adds the idempotency keys that belong to no particular slot.
    """
    page = Page(start, None, {} if start else _rows_in_memory(view), {}, {}, {}, (), sorted(view.on_disk))
    rows_left, last = MAX_PAGE_ROWS, None
    for name, slot, key, record in _records_after(view, start):
        if last is not None and (rows_left <= 0 or max_bytes <= 0):
            page = page._replace(end=last)
            break
        page.on_disk.setdefault(name, (view.on_disk[name][0].classes, {}))[1][key] = record
        rows_left, max_bytes, last = rows_left - 1, max_bytes - len(key) - len(record), [name, slot, key]
    if is_key_value(obj):
        page.metadata.update(
            (name, read_metadata(obj, name, keys, services.timers, now)) for name, keys in page.row_keys()
        )
    if page.end:
        return page
    if keys := services.idempotency_keys.export(view.slots, now, with_all_slots=with_all_slots):
        page.metadata[_IDEMPOTENCY_KEYS] = keys
    return page._replace(fences=services.fences.tokens(), total=tuple(view.tally()))


def _rows_in_memory(view: SlotView) -> dict[str, Any]:
    rows: dict[str, Any] = {}
    for name, (container, index) in view.in_memory.items():
        keys = index.keys(container, view.slots)
        if isinstance(container, set):
            rows[name] = keys
        else:
            ordered = filter(set(keys).__contains__, index.order) if view.compared_rows else keys
            rows[name] = {key: container[key] for key in ordered}
    return rows


def _records_after(view: SlotView, cursor: Any) -> Iterator[tuple[str, int, bytes, bytes]]:
    for name, (table, index) in sorted(view.on_disk.items()):
        if cursor is None or name >= cursor[0]:
            after = (cursor[1], cursor[2]) if cursor and name == cursor[0] else None
            yield from ((name, *row) for row in index.records(table, view.slots, after))


def encode_page(obj: Any, page: Page, names: Mapping[ModuleAndName, type]) -> bytes:
    """Raise BadCall, naming the row, if a value in memory cannot be pickled."""
    try:
        return with_deep_stack(lambda: dumps_with_definitions(page[:-1], names, obj))
    except Exception as error:
        raise BadCall(
            f"{type(obj).__name__}.{_unpicklable_row(page, type(obj))} cannot move to another shard, because it "
            f"cannot be pickled ({error}). Replace or delete it, then reshard again"
        ) from None


def _unpicklable_row(page: Page, owner: type) -> str:
    for name, rows in page.in_memory.items():
        for key in rows:
            if not is_picklable((key, rows[key]) if isinstance(rows, dict) else key, owner):
                return f"{name}[{key!r:.100}]"
    return ", ".join([*page.in_memory, *page.on_disk])


def store_page(obj: Any, services: Services, page: Page) -> None:
    """Insert a page's rows, none of which may exist."""
    containers = containers_of(obj)
    for name, rows in page.in_memory.items():
        containers[name].update(rows)
    for name, (classes, records) in page.on_disk.items():
        if (table := stored_table_of(containers[name])) is not None:
            table.put_records(records, classes)
        else:  # an upgrade has changed ``__init__``, but not the objects that existed
            containers[name].update((decode_key(key), decode_record(data, classes)) for key, data in records.items())
    for name, keys in page.row_keys() if is_key_value(obj) else ():
        add_metadata(obj, name, keys, page.metadata[name])
    services.fences.merge(page.fences)
    if _IDEMPOTENCY_KEYS in page.metadata:
        services.idempotency_keys.merge(page.metadata[_IDEMPOTENCY_KEYS], APPLY_CONTEXT.time or 0)

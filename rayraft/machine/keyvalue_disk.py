"""`KeyValue` with its keys, values, versions and expiry timers on disk."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rayraft.machine.api.context import keep_timers_on_disk
from rayraft.machine.disk.disk_dict import DiskDict, check_items
from rayraft.machine.keyvalue import KeyMetadata, KeyValue

_STATE_TAG = "disk"  # makes the state unreadable for `KeyValue`, which would otherwise misuse the DiskDict


class SortedKeys:
    """Stands in for the key index of `KeyValue`. A DiskDict is already sorted, so there is nothing to maintain."""

    def __init__(self, data: DiskDict[str, Any]) -> None:
        self.irange = data.irange

    def update(self, keys: Iterable[str]) -> None:
        pass

    add = remove = update


class DiskKeyValue(KeyValue):
    """A `KeyValue` that keeps its data on disk, so that it can be larger than memory. It has the same methods.

    A key can have up to 64 KiB. To convert a `KeyValue`, upgrade it to this class, or restore its backup with this
    class.
    """

    __rayraft_sealed__ = KeyValue.__rayraft_sealed__

    def __init__(self) -> None:
        self._use_state({}, None)

    def __getstate__(self) -> Any:
        return _STATE_TAG, self._data, None if self._notes is None else vars(self._notes)

    def __setstate__(self, state: Any) -> None:
        """Also accept the state of a `KeyValue`."""
        data, notes = state[-2:] if isinstance(state, tuple) else (state, None)
        self._use_state(data, notes)

    def _use_state(self, data: Mapping[str, Any], notes: dict[str, Any] | None) -> None:
        self._data = _on_disk(data)
        self._keys = SortedKeys(self._data)
        self._notes = None if notes is None else _notes_on_disk(**notes)

    def follow(self) -> None:  # type: ignore[override]
        """Enable change events and key versions. `rayraft.watch` calls this."""
        if self._notes is None:
            self._notes = _notes_on_disk(1, {}, {})
        keep_timers_on_disk()  # `KeyValue` calls this method before it schedules anything

    def _keep(self, key: str) -> None:
        if self._notes is not None and self._notes.ends:  # saves a lookup on disk
            super()._keep(key)

    def commit(  # type: ignore[override]
        self,
        read: dict[str, int],
        scanned: dict[str, list[str]],
        put: dict[str, Any],
        gone: list[str],
        ends: dict[str, tuple[float | None, str | bool] | None] | None = None,
    ) -> bool:
        """See `KeyValue.commit`."""
        if ends and None in ends.values():  # these keys are written one by one, so check all the limits first
            check_items(put)
        return super().commit(read, scanned, put, gone, ends)


def _on_disk(items: Mapping[str, Any]) -> Any:
    return items if isinstance(items, DiskDict) else DiskDict(items)


def _notes_on_disk(count: int, versions: Mapping[str, int], ends: Mapping[str, list[int]]) -> KeyMetadata:
    notes = KeyMetadata(count)
    notes.versions, notes.ends = _on_disk(versions), _on_disk(ends)
    return notes

"""Find earlier groups whose fencing tokens a restored group must exceed, although its backup does not name them.

They include the groups that were restored from the same backup, and those that took the original's place later.
"""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

from rayraft.errors import NoQuorum, StorageError
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, object_name_of, shard_name
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.private import try_kv_store
from rayraft.storage.guards.identity import IDENTITY_FILE, cluster_creation_time, read_identity

KV_NAMESPACE = "rayraft-restores"  # one key per restore, so that concurrent restores overwrite nothing


def newest_predecessor_time(groups: Iterable[str], data_dir: str) -> int:
    """Return the latest known bootstrap time among possible predecessors of a group in ``data_dir``, or 0.

    ``groups`` are its old and new names. The evidence is every restore in this Ray cluster, the Ray cluster's records
    of these names, and their directories next to ``data_dir`` on this machine.
    """
    names = {object_name_of(group) for group in groups}
    cluster_ids = [*_restored_ids(), *_recorded_ids(names), *_ids_in_neighboring_directories(names, Path(data_dir))]
    return max(map(cluster_creation_time, cluster_ids), default=0)


def record_restore(cluster_id: str) -> None:
    """Let later restores in this Ray cluster find ``cluster_id``, even if its group is forgotten or replaced."""
    _call_kv_store("put", cluster_id.encode(), b"")


def _restored_ids() -> list[str]:
    return [key.decode() for key in _call_kv_store("list", b"") or ()]


def _call_kv_store(operation: str, *arguments: bytes) -> Any:
    if (result := try_kv_store(operation, *arguments, namespace=KV_NAMESPACE)) is None:
        raise NoQuorum(
            "Ray's key-value store is not available, so the restored group could repeat the fencing tokens of an "
            "earlier restore. Try again once the Ray head responds"
        )
    return result


def _recorded_ids(names: Iterable[str]) -> Iterator[str]:
    for name in names:
        if (record := find_record(name)) is not None:
            yield record.cluster_id
        for number in count():
            if (record := find_record(shard_name(name, number))) is not None:
                yield record.cluster_id
            elif number:  # in the root layout, the first shard has the object's name
                break


def _ids_in_neighboring_directories(names: set[str], data_dir: Path) -> Iterator[str]:
    whole = data_dir.parent if data_dir.name.startswith(SHARD_DIRECTORY_PREFIX) else data_dir
    for pattern in ("*/node-*", f"*/{SHARD_DIRECTORY_PREFIX}*/node-*"):
        with contextlib.suppress(OSError):
            for path in whole.parent.glob(f"{pattern}/{IDENTITY_FILE}"):
                with contextlib.suppress(StorageError):
                    if (identity := read_identity(path.parent)) and object_name_of(identity.group) in names:
                        yield identity.cluster_id

"""Refuse to start a sharded object whose shards are from different moments of a reshard."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from rayraft.client.handle import Handle, client_of
from rayraft.errors import LostDisk, RayraftError, WrongArchive
from rayraft.machine.calls import encode_call
from rayraft.ray.cluster import Origin
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.ray.startup.options import StartOptions
from rayraft.sharding.alignment import stale_shards
from rayraft.sharding.operations import ShardCommand


def check_shards_line_up(options: StartOptions, shards: Mapping[int, Handle], initial_shards: int) -> None:
    """Raise WrongArchive, or without an archive LostDisk, unless the started ``shards`` agree about every move.

    The caller then stops the shards that it has launched. If it has launched none, this stops the object.
    """

    def execute(command: ShardCommand) -> Any:
        client = client_of(shards[command.group], options.timeout_s)
        send = client.query if command.is_query else client.command
        return send(encode_call(command.method, command.args, {}), options.timeout_s).result()

    if not (stale := stale_shards(execute, len(shards), initial_shards)):
        return
    if all(handle.cluster.found.origin is Origin.RUNNING for handle in shards.values()):
        with contextlib.suppress(RayraftError):  # their `start` was killed before this check
            ShardedCluster(options.name).shutdown()
    raise _refusal(options, f"shard {' or '.join(map(str, stale))}")


def _refusal(options: StartOptions, shard: str) -> RayraftError:
    if options.restore_from is not None:
        return WrongArchive(
            f"keys were moving between the shards in {options.restore_from} at that moment, and the shards' states do "
            f"not line up: {shard} is behind. Empty {options.data_dir}, and restore a time before or after the reshard"
        )
    if options.archive is not None:
        return WrongArchive(
            f"the shards of {options.name!r} do not line up: the disks or the archive of {shard} are from before a "
            "reshard that the other shards remember, so keys would be missing or stale. Attach the current disks, "
            "start from a complete copy of the archive with an empty data_dir, or restore a time before the reshard "
            f"with rayraft.restore({options.archive.url!r}, at=...)"
        )
    return LostDisk(
        f"the disks of {shard} of {options.name!r} are from before a reshard that its other shards remember, so keys "
        "would be missing or stale. Attach the current disks, or restore the whole object from a backup"
    )

"""The hash seed of a node's process, which decides the order of its sets of strings.

1. A node has the same seed in every process, so its replay iterates over sets as its first execution did.
2. The nodes of a group have different seeds, whatever the user has set. With one seed they would agree on an order that
   none of them has after loading its snapshot. With different ones they notice, and store the leader's state.
3. Shards share a key, because the nodes on one host are forked from one process.
4. A restored group starts again with node 1, so its key has an offset if another node has written the archived log.
"""

import zlib
from collections.abc import Iterable

from rayraft.ray.discovery.names import is_shard, object_name_of
from rayraft.ray.spec import NodeSpec

SEED_COUNT = 1 << 32  # that Python accepts
_OFFSET_SEPARATOR = "#offset="


def seed_key(spec: NodeSpec) -> str:
    """Return what the seeds of a group's nodes are derived from. A directory without a key has all that this needs."""
    if spec.seed_key.partition(_OFFSET_SEPARATOR)[0]:
        return spec.seed_key
    default = (spec.object_id or object_name_of(spec.group)) if is_shard(spec.group) else spec.cluster_id
    return default + spec.seed_key


def restored_key(key: str, number: int) -> str:
    """Return a key that gives node 1 this `seed_number`. An empty ``key`` stands for the group's default."""
    return key if number == 1 else f"{key}{_OFFSET_SEPARATOR}{number - 1}"


def seed_number(spec: NodeSpec) -> int:
    """Return what tells a node's seed from the others with the same key."""
    _, _, offset = spec.seed_key.partition(_OFFSET_SEPARATOR)
    return spec.node_id + int(offset or 0)


def hash_seed(spec: NodeSpec) -> int:
    key, _, _ = seed_key(spec).partition(_OFFSET_SEPARATOR)
    return (zlib.crc32(key.encode()) + seed_number(spec)) % SEED_COUNT


def seed_variables(specs: Iterable[NodeSpec]) -> dict[str, str]:
    """Return the environment variables for the actor of these nodes. A host of different seeds gets none of them."""
    seed, *others = set(map(hash_seed, specs))
    return {"PYTHONHASHSEED": "random" if others else str(seed)}

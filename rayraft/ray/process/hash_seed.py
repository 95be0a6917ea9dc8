"""The hash seed of a node's process, which decides the order of its sets of strings.

1. A node has the same seed in every process, so its replay iterates over sets as its first execution did.
2. The nodes of a group have different seeds, whatever the user has set. With one seed they would agree on an order that
   none of them has after loading its snapshot. With different ones they notice, and store the leader's state.
3. Shards share a key, because the nodes on one host are forked from one process.
"""

import zlib
from collections.abc import Iterable

from rayraft.ray.discovery.names import is_shard, object_name_of
from rayraft.ray.spec import NodeSpec

SEED_COUNT = 1 << 32  # that Python accepts


def seed_key(spec: NodeSpec) -> str:
    """Return what the seeds of a group's nodes are derived from. A directory without a key has all that this needs."""
    if spec.seed_key:
        return spec.seed_key
    if is_shard(spec.group):
        return spec.object_id or object_name_of(spec.group)
    return spec.cluster_id


def hash_seed(spec: NodeSpec) -> int:
    return (zlib.crc32(seed_key(spec).encode()) + spec.node_id) % SEED_COUNT


def seed_variables(specs: Iterable[NodeSpec]) -> dict[str, str]:
    """Return the environment variables for the actor of these nodes. A host of different seeds gets none of them."""
    seed, *others = set(map(hash_seed, specs))
    return {"PYTHONHASHSEED": "random" if others else str(seed)}

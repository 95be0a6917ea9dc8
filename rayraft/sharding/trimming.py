"""The steps that leave each shard with only its own initial rows (`rayraft.machine.sharding.attributes.trimming`).

Both can be repeated. A leader of 3.0.0 refuses them until it knows its members' rules, and a later `start` trims.
"""

from contextlib import suppress

from rayraft.errors import BadCall
from rayraft.machine.sharding.attributes.trimming import (
    DROP_COPIES,
    FIND_COPIES,
    FIND_ORIGINALS,
    READ_PARTS,
    TRIM_NEW_SHARD,
)
from rayraft.sharding.operations import ShardCommand, Steps


def trim_new_shards(count: int) -> Steps[None]:
    """Trim an object that has not served a call yet."""
    for number in range(count):
        with suppress(BadCall):
            parts = yield ShardCommand(number, READ_PARTS, (), is_query=True)
            yield ShardCommand(number, TRIM_NEW_SHARD, (parts,))


def trim_shards(shards: range, *, again: bool = False) -> Steps[None]:
    """Drop the unchanged copies from those shards that were not trimmed since their last upgrade, or ``again``."""
    for number in shards:
        with suppress(BadCall):
            if (found := (yield ShardCommand(number, FIND_COPIES, (again,), is_query=True))) is None:
                continue
            version, copies = found
            # A migration may have given a row the key of another shard, so that this one has its only instance.
            doubtful = {row for row, _, is_certain in copies if not is_certain}
            for owner in shards:
                if doubtful:
                    originals = yield ShardCommand(owner, FIND_ORIGINALS, (sorted(doubtful),), is_query=True)
                    doubtful.difference_update(originals)
            dropped = [(row, digest) for row, digest, _ in copies if row not in doubtful]
            yield ShardCommand(number, DROP_COPIES, (version, dropped))

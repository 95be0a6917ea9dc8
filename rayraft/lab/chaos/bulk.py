"""The bulk data of a chaos run with ``--disk``: enough to make RocksDB flush and compact.

The data consists of blocks of scattered keys. One command rewrites a block, together with a register that holds the
token from which its values are derived. The history treats the whole block as that register, so the linearizability
check detects a block that is stale, torn or damaged. A hash tag keeps each block in one shard.
"""

import random
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from typing import Any, Final

BLOCK_COUNT: Final = 1500
KEYS_PER_BLOCK: Final = 64
BLOCKS_PER_LOAD: Final = 15
BULK_VALUE_BYTES: Final = 1000
BULK_PREFIX: Final = "~"  # sorts after all other keys
DAMAGED_BLOCK: Final = "damaged"  # read in place of a token; no client writes it


def block_register(block: int) -> str:
    return f"block-{{{block}}}"


def block_items(block: int, token: str | None) -> dict[str, Any]:
    """Return the items that rewrite a block. The initial contents have no token and no register."""
    rng = random.Random(f"{block}.{token}")
    items: dict[str, Any] = {key: rng.randbytes(BULK_VALUE_BYTES) for key in _block_keys(block)}
    return items if token is None else {**items, block_register(block): token}


def _block_keys(block: int) -> list[str]:
    hashes = (sha256(f"{block}.{at}".encode()).hexdigest()[:16] for at in range(KEYS_PER_BLOCK))
    return [f"{BULK_PREFIX}{each}{{{block}}}" for each in hashes]


def read_block(store: Any, block: int) -> str | None:
    """Read a block atomically. Return its token, or `DAMAGED_BLOCK` if its values do not match the token."""
    items = store.get_many([block_register(block), *_block_keys(block)])
    token: str | None = items.get(block_register(block))
    return token if items == block_items(block, token) else DAMAGED_BLOCK


def load_blocks(store: Any, count: int = BLOCK_COUNT) -> None:
    for first in range(0, count, BLOCKS_PER_LOAD):
        blocks = range(first, min(count, first + BLOCKS_PER_LOAD))
        store.put_many({key: value for block in blocks for key, value in block_items(block, None).items()})


def damaged_blocks(store: Any, count: int = BLOCK_COUNT) -> list[str]:
    """Read every block, and return the registers of the damaged ones."""
    with ThreadPoolExecutor(16) as pool:  # sequential reads would take one round trip each
        values = pool.map(lambda block: read_block(store, block), range(count))
        return [block_register(block) for block, value in enumerate(values) if value == DAMAGED_BLOCK]

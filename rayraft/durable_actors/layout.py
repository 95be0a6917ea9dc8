"""The keys of one actor in a `KeyValue`. They are a format: see "Stored keys" in the reference of durable actors."""

from urllib.parse import unquote

import msgspec

FORMAT = 2
KEY_PREFIX = "durable/"
_ESCAPES = str.maketrans({"%": "%25", "{": "%7B", "}": "%7D"})  # braces would end the hash tag

# There can be many of these keys. They sort before the others, which one scan reads.
BLOCKS_PREFIX = "_blocks/"  # and a digest
LOOSE_PREFIX = "_loose/"  # the digests of blocks that the state may not need
REPLACED_PREFIX = "_replaced/"  # and an actor that has had the state
SMALL_KEYS_START = "a"

MARK_PREFIX = "mark/"  # one key, which every commit replaces by one with a new name
OUTCOMES_PREFIX = "outcomes/"
OWNER_KEY = "owner"
ROOT_KEY = "root"  # leads to the blocks
STATE_KEY = "state"  # in place of the root, the pickle of a state that has no blocks
STARTING_KEY = "starting"  # an `Owner` that is loading the state; commits of the present one wait


class Owner(msgspec.Struct):
    """The process that may write an actor's keys. It is stored as JSON."""

    actor: str  # unique across Ray clusters, and the same after a restart
    process: str  # random
    description: str  # for people
    format: int = FORMAT


class Summary(msgspec.Struct, array_like=True):
    """The value of the mark, as MessagePack."""

    size: int  # of the state, in bytes
    saved_at: float  # wall time, for people


def prefix_of(identity: str) -> str:
    """The braces are a hash tag, so a commit is atomic in a sharded store too."""
    return f"{KEY_PREFIX}{{{identity.translate(_ESCAPES)}}}/"


def identity_of(key: str) -> str | None:
    """Return None for a key that belongs to no actor."""
    identity = unquote(key.removeprefix(KEY_PREFIX + "{").partition("}")[0])
    return identity if key.startswith(prefix_of(identity)) else None


def mark_key(number: int, process: str) -> str:
    """Marks sort by number, so a search for the newest never passes the deleted ones on a disk."""
    return f"{MARK_PREFIX}{number:016x}/{process}"


def parse_mark(key: str) -> tuple[int, str]:
    number, _, process = key.removeprefix(MARK_PREFIX).partition("/")
    return int(number, 16), process

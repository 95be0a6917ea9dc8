"""Read and write one actor's state in a `KeyValue`, in requests of a bounded size."""

import secrets
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any, NamedTuple, NoReturn

from rayraft.client.handle import Handle
from rayraft.durable_actors import layout
from rayraft.durable_actors.blocks import Image, join_state
from rayraft.durable_actors.connection import Connection
from rayraft.durable_actors.layout import (
    BLOCKS_PREFIX,
    LOOSE_PREFIX,
    OUTCOMES_PREFIX,
    ROOT_KEY,
    STATE_KEY,
    Owner,
    Summary,
)
from rayraft.durable_actors.ownership import Ownership
from rayraft.durable_actors.splitting import digest_of, split_digests
from rayraft.durable_actors.values import Pickled
from rayraft.errors import StaleFence, Unreadable

PART_BLOCKS = 64  # written, read or deleted in one request, behind which the other callers of the store wait
LOOSE_KEY_DIGESTS = 1024
UNPACED_PARTS = 64  # after these, a transfer leaves the store to its other callers for half of the time
_OWN_KEYS = frozenset({layout.OWNER_KEY, ROOT_KEY, layout.STARTING_KEY, STATE_KEY})


class Stored(NamedTuple):
    state: Pickled | None
    keys: dict[str, bytes]  # the small keys beside the state
    is_same_actor: bool  # an earlier process of this Ray actor wrote them
    image: Image
    previous: Owner | None

    @property
    def outcome_pages(self) -> dict[str, bytes]:
        return {key: value for key, value in self.keys.items() if key.startswith(OUTCOMES_PREFIX)}


class ActorStore:
    """Every operation is safe to repeat, and waits while the store is down.

    1. A block never changes, and is deleted only with or after the commit of a root that does not need it.
    2. A stored block that the root does not need is listed in a loose key, so that the next owner finds it.
    """

    def __init__(self, handle: Handle, identity: str, owner: Owner, end_process: Callable[[], NoReturn]) -> None:
        self.identity = identity
        self._actor = owner.actor
        self._connection = Connection(handle)
        self.ownership = Ownership(self._connection, identity, owner, end_process)
        self._prefix = self.ownership.prefix
        self._committed: Image | None = None  # None unless the store is known to have exactly this image's blocks
        self._present: set[bytes] = set()  # the blocks that are certainly stored
        self._possible: set[bytes] = set()  # those that may be, since a request can fail after it has taken effect
        self._loose_keys: list[str] = []

    def __str__(self) -> str:
        return self.ownership.subject

    @property
    def delete_command(self) -> str:
        return f"rayraft delete {shlex.quote(self._connection.name)} --actor {shlex.quote(self.identity)}"

    # --- loading ------------------------------------------------------------------------------------------------------

    def claim(self) -> Stored:
        """Make the owner's commits wait, and return what it has committed. The first `commit` takes the state over."""
        try:
            keys, previous = self.ownership.claim()
            state, image = self._load(keys)
            self._present = {*image.digests}
            self._possible = {*image.digests}
            for key, digests in self._scan(LOOSE_PREFIX):
                self._loose_keys.append(key)
                self._possible.update(split_digests(digests))
        except Exception:
            self.ownership.release()
            raise
        is_same_actor = previous is not None and previous.actor == self._actor
        return Stored(state, _named_keys(keys), is_same_actor, image, previous)

    def _load(self, keys: Mapping[str, Any]) -> tuple[Pickled | None, Image]:
        if ROOT_KEY in keys:
            return join_state(keys[ROOT_KEY], self._fetch)
        if STATE_KEY in keys:
            stream = keys[STATE_KEY]
            return Pickled(stream), Image(stream, len(stream))
        # An interrupted deletion leaves blocks that nothing lists.
        if leftovers := [bytes.fromhex(key.removeprefix(BLOCKS_PREFIX)) for key, _ in self._scan(BLOCKS_PREFIX)]:
            self.ownership.prepare(self._list_as_loose(leftovers))
        return None, Image()

    def _fetch(self, digests: Sequence[bytes]) -> Iterator[bytes]:
        for part in _paced_parts(digests):
            keys = [self._prefix + _block_key(digest) for digest in part]
            found = self._connection.call("get_many", keys)
            for digest, key in zip(part, keys, strict=True):
                block = found.get(key)
                if not isinstance(block, bytes) or digest_of(block) != digest:
                    self.ownership.check_claim()
                    raise Unreadable(
                        f"{self} cannot be loaded, because its key {key!r} was changed or deleted, so the actor has "
                        f"not started. Restore a backup of the store. To discard the state, run: {self.delete_command}"
                    )
                yield block

    def _scan(self, prefix: str) -> Iterator[tuple[str, Any]]:
        start = None
        while page := self._connection.call("scan", self._prefix + prefix, PART_BLOCKS, start):
            start = page[-1][0]
            for key, value in page:
                yield key.removeprefix(self._prefix), value

    # --- saving -------------------------------------------------------------------------------------------------------

    def commit(self, changes: Mapping[str, bytes | None], image: Image, blocks: Mapping[bytes, bytes]) -> None:
        """Make this the state, and atomically write and, for None, delete small keys. Raise StaleFence.

        ``blocks`` has those of the image's blocks that may not be stored yet.
        """
        put = {key: value for key, value in changes.items() if value is not None}
        gone = [key for key, value in changes.items() if value is None]
        summary = Summary(image.size, time.time())
        if image.root and image is not self._committed:
            put[ROOT_KEY if image.digests else STATE_KEY] = image.root
        if image is self._committed or not (blocks or self._possible or self._loose_keys):
            self.ownership.commit(put, gone, summary)
        else:
            self._committed = None
            gone.append(STATE_KEY if image.digests else ROOT_KEY)
            put |= self._send_all_but_last_part(blocks)
            self._commit_and_sweep(put, gone, summary, image.digests)
        self._committed = image

    def _send_all_but_last_part(self, blocks: Mapping[bytes, bytes]) -> dict[str, bytes]:
        missing = [digest for digest in blocks if digest not in self._present]
        self._possible.update(missing)
        for part in _paced_parts(missing[PART_BLOCKS:]):
            put = {_block_key(digest): blocks[digest] for digest in part}
            self.ownership.prepare(put | self._list_as_loose(part))
            self._present.update(part)
        return {_block_key(digest): blocks[digest] for digest in missing[:PART_BLOCKS]}

    def _commit_and_sweep(
        self, put: dict[str, bytes], gone: list[str], summary: Summary, needed: frozenset[bytes]
    ) -> None:
        """Deletions are commits, which replace the mark, so that a delayed copy cannot delete a block that is back."""
        garbage = [*(self._possible - needed)]
        self._present.difference_update(garbage)
        doomed = [*map(_block_key, garbage), *self._loose_keys]
        if len(doomed) > PART_BLOCKS and garbage:
            listed = self._list_as_loose(garbage)
            put |= listed
            doomed += listed
        self.ownership.commit(put, gone + doomed[:PART_BLOCKS], summary)
        with suppress(StaleFence):  # the save has taken effect, and the new owner deletes the rest
            for part in _paced_parts(doomed[PART_BLOCKS:]):
                self.ownership.commit({}, part, summary)
        self._present = {*needed}
        self._possible = {*needed}
        self._loose_keys = []

    def _list_as_loose(self, digests: Sequence[bytes]) -> dict[str, bytes]:
        parts = batched(digests, LOOSE_KEY_DIGESTS, strict=False)
        listed = {LOOSE_PREFIX + secrets.token_hex(8): b"".join(part) for part in parts}
        self._loose_keys += listed
        return listed


def _block_key(digest: bytes) -> str:
    return BLOCKS_PREFIX + digest.hex()


def _named_keys(keys: Mapping[str, Any]) -> dict[str, bytes]:
    return {key: keys[key] for key in keys if key not in _OWN_KEYS and not key.startswith(layout.MARK_PREFIX)}


def _paced_parts[Item](items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    for number, part in enumerate(batched(items, PART_BLOCKS, strict=False)):
        began = time.monotonic()
        yield part
        if number >= UNPACED_PARTS:
            time.sleep(min(time.monotonic() - began, 0.5))  # a longer time was an outage

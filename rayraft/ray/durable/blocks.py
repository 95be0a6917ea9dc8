"""A pickled state as a root and blocks, each of which is stored under its digest.

A small state is all in its root. Otherwise the root leads to a `Manifest`, which lists the digests of everything. A
large manifest is itself stored in blocks, so a save sends only the changed parts of that too.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pickle import PickleBuffer

import msgspec

from rayraft.ray.durable.frames import Frames, insert_headers, remove_headers
from rayraft.ray.durable.splitting import Piece, digest_of, split, split_digests
from rayraft.ray.durable.values import Pickled

BLOCK_BYTES = 16 << 10
INDEX_BLOCK_BYTES = 2 << 10
Fetch = Callable[[Sequence[bytes]], Iterator[bytes]]  # yields the blocks that have these digests


class Inline(msgspec.Struct, array_like=True, tag=0):
    stream: bytes
    buffers: list[bytes]


class Indexed(msgspec.Struct, array_like=True, tag=1):
    depth: int  # how often `data` has to be replaced by the blocks that it lists, to give the manifest
    data: bytes


class Manifest(msgspec.Struct, array_like=True):
    """Each `bytes` is a series of digests."""

    stream: bytes  # without its frame headers
    frames: Frames
    packed: bytes  # the small buffers, joined
    buffers: list[int | tuple[int, bytes]]  # the size of each, and the blocks of a large one
    constants: dict[str, tuple[int, bytes]]  # the size and the blocks


@dataclass(frozen=True, slots=True)
class Image:
    """What is kept of a saved state to split the next one. Equal states have equal roots."""

    root: bytes = b""  # empty if there is no state
    size: int = 0
    digests: frozenset[bytes] = frozenset()  # of all its blocks
    pieces: Mapping[str | int, list[Piece]] = field(default_factory=dict)  # by part, or by depth in the index
    constants: Mapping[str, tuple[int, bytes]] = field(default_factory=dict)


def split_state(state: Pickled, previous: Image) -> tuple[Image, dict[bytes, bytes]]:
    """Return the image of a state, and copies of the blocks that the previous image lacks."""
    buffers = [PickleBuffer(buffer).raw() for buffer in state.buffers]
    size = len(state.stream) + sum(map(len, buffers))
    if size <= BLOCK_BYTES and not state.constants:
        return Image(msgspec.msgpack.encode(Inline(state.stream, [*map(bytes, buffers)])), size), {}
    writer = _Writer(previous)
    stream, frames = remove_headers(state.stream)
    manifest = Manifest(
        writer.add_movable("stream", stream, BLOCK_BYTES),
        frames,
        writer.add_movable("packed", b"".join(each for each in buffers if len(each) < BLOCK_BYTES), BLOCK_BYTES),
        [len(each) if len(each) < BLOCK_BYTES else writer.add_fixed(each) for each in buffers],
        {name: writer.add_constant(name, fetch) for name, fetch in state.constants.items()},
    )
    root = Indexed(0, msgspec.msgpack.encode(manifest))
    while len(root.data) > INDEX_BLOCK_BYTES:
        root = Indexed(root.depth + 1, writer.add_movable(root.depth, root.data, INDEX_BLOCK_BYTES))
    size += sum(length for length, _ in manifest.constants.values())
    image = Image(msgspec.msgpack.encode(root), size, frozenset(writer.digests), writer.pieces, manifest.constants)
    return image, writer.new_blocks


class _Writer:
    def __init__(self, previous: Image) -> None:
        self._previous = previous
        self.digests: list[bytes] = []
        self.pieces: dict[str | int, list[Piece]] = {}
        self.new_blocks: dict[bytes, bytes] = {}

    def add_movable(self, part: str | int, data: bytes, block_bytes: int) -> bytes:
        """Add data in which an insertion moves all that follows."""
        pieces = self.pieces[part] = split(data, self._previous.pieces.get(part, ()), block_bytes)
        start = 0
        for piece in pieces:
            if piece.digest not in self._previous.digests:
                self.new_blocks[piece.digest] = data[start : start + piece.size]
            start += piece.size
        return self._use([piece.digest for piece in pieces])

    def add_fixed(self, view: memoryview) -> tuple[int, bytes]:
        """Add data that changes in place."""
        known = self._previous.digests
        digests = []
        for start in range(0, len(view), BLOCK_BYTES):
            digest = digest_of(view[start : start + BLOCK_BYTES])
            if digest not in known and digest not in self.new_blocks:
                block = bytes(view[start : start + BLOCK_BYTES])
                digest = digest_of(block)  # a thread may have written to the buffer since
                self.new_blocks[digest] = block
            digests.append(digest)
        return len(view), self._use(digests)

    def add_constant(self, name: str, fetch: Callable[[], bytes]) -> tuple[int, bytes]:
        entry = self._previous.constants.get(name)
        if entry is None:
            return self.add_fixed(memoryview(fetch()))
        self.digests += split_digests(entry[1])
        return entry

    def _use(self, digests: list[bytes]) -> bytes:
        self.digests += digests
        return b"".join(digests)


def join_state(stored_root: bytes, fetch: Fetch) -> tuple[Pickled, Image]:
    """Read a state, with writable buffers."""
    root = msgspec.msgpack.decode(stored_root, type=Inline | Indexed)
    if isinstance(root, Inline):
        state = Pickled(root.stream, [memoryview(bytearray(buffer)) for buffer in root.buffers])
        return state, Image(stored_root, len(root.stream) + sum(map(len, root.buffers)))
    reader = _Reader(fetch)
    data = root.data
    for depth in reversed(range(root.depth)):
        data = reader.read_movable(depth, data)
    manifest = msgspec.msgpack.decode(data, type=Manifest)
    stream = insert_headers(reader.read_movable("stream", manifest.stream), manifest.frames)
    packed = io.BytesIO(reader.read_movable("packed", manifest.packed))
    large = reader.read_fixed([each for each in manifest.buffers if not isinstance(each, int)])
    buffers = [bytearray(packed.read(each)) if isinstance(each, int) else next(large) for each in manifest.buffers]
    values = dict(zip(manifest.constants, reader.read_fixed(manifest.constants.values()), strict=True))
    size = len(stream) + sum(map(len, buffers)) + sum(map(len, values.values()))
    views = [memoryview(buffer) for buffer in buffers]
    state = Pickled(stream, views, {name: partial(bytes, each) for name, each in values.items()})
    return state, Image(stored_root, size, frozenset(reader.digests), reader.pieces, manifest.constants)


class _Reader:
    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self.digests: list[bytes] = []
        self.pieces: dict[str | int, list[Piece]] = {}

    def read_movable(self, part: str | int, digests: bytes) -> bytes:
        pieces = self.pieces[part] = []
        data = io.BytesIO()
        for block in self._blocks(digests):
            pieces.append(Piece.of(block))
            data.write(block)
        return data.getvalue()

    def read_fixed(self, entries: Iterable[tuple[int, bytes]]) -> Iterator[bytearray]:
        """Yield each buffer. They share requests, because there may be many with a block or two."""
        entries = [*entries]
        blocks = self._blocks(b"".join(digests for _, digests in entries))
        for size, digests in entries:
            buffer = bytearray(size)
            start = 0
            for block in islice(blocks, len(split_digests(digests))):
                buffer[start : start + len(block)] = block
                start += len(block)
            yield buffer

    def _blocks(self, joined: bytes) -> Iterator[bytes]:
        digests = split_digests(joined)
        self.digests += digests
        return self._fetch(digests)

"""A pickled state as a root and blocks, each of which is stored under its digest.

The root of a small state is its pickle. Any other leads to a `Manifest`, which lists the digests of everything. A
large manifest is itself stored in blocks, so a save sends only the changed parts of that too.
"""

import io
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import msgspec

from rayraft.durable_actors.splitting import Piece, digest_of, split, split_digests
from rayraft.durable_actors.values import Pickled

BLOCK_BYTES = 16 << 10
INDEX_BLOCK_BYTES = 2 << 10
Fetch = Callable[[Sequence[bytes]], Iterator[bytes]]  # yields the blocks that have these digests


Extent = tuple[int, bytes]  # a size, and the joined digests of the blocks


class Root(msgspec.Struct, array_like=True):
    depth: int  # 1 if `data` is the manifest; otherwise it has the digests of the blocks of the level below
    data: bytes


class Manifest(msgspec.Struct, array_like=True):
    stream: bytes  # the joined digests of its blocks
    buffers: list[Extent]
    constants: dict[str, Extent]

    @property
    def size_of_extents(self) -> int:
        return sum(size for size, _ in [*self.buffers, *self.constants.values()])


@dataclass(frozen=True, slots=True)
class Image:
    """What is kept of a saved state to split the next one. Equal states have equal roots."""

    root: bytes = b""  # empty if there is no state
    size: int = 0
    digests: frozenset[bytes] = frozenset()  # of all its blocks
    pieces: Mapping[int, list[Piece]] = field(default_factory=dict)  # by depth
    constants: Mapping[str, Extent] = field(default_factory=dict)


def split_state(state: Pickled, previous: Image) -> tuple[Image, dict[bytes, bytes]]:
    """Return the image of a state, and copies of the blocks that the previous image lacks."""
    size = len(state.stream)
    if size <= BLOCK_BYTES and not state.buffers and not state.constants:
        return Image(state.stream, size), {}
    writer = _Writer(previous)
    manifest = Manifest(
        writer.add_movable(0, state.stream, BLOCK_BYTES),
        [writer.add_fixed(buffer.cast("B")) for buffer in state.buffers],
        {name: writer.add_constant(name, fetch) for name, fetch in state.constants.items()},
    )
    root = Root(1, msgspec.msgpack.encode(manifest))
    while len(root.data) > INDEX_BLOCK_BYTES:
        root = Root(root.depth + 1, writer.add_movable(root.depth, root.data, INDEX_BLOCK_BYTES))
    size += manifest.size_of_extents
    image = Image(msgspec.msgpack.encode(root), size, frozenset(writer.digests), writer.pieces, manifest.constants)
    return image, writer.new_blocks


class _Writer:
    def __init__(self, previous: Image) -> None:
        self._previous = previous
        self.digests: list[bytes] = []
        self.pieces: dict[int, list[Piece]] = {}
        self.new_blocks: dict[bytes, bytes] = {}

    def add_movable(self, depth: int, data: bytes, block_bytes: int) -> bytes:
        """Add data in which an insertion moves all that follows."""
        pieces = self.pieces[depth] = split(data, self._previous.pieces.get(depth, ()), block_bytes)
        start = 0
        for piece in pieces:
            if piece.digest not in self._previous.digests:
                self.new_blocks[piece.digest] = data[start : start + piece.size]
            start += piece.size
        return self._use([piece.digest for piece in pieces])

    def add_fixed(self, view: memoryview) -> Extent:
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

    def add_constant(self, name: str, fetch: Callable[[], bytes]) -> Extent:
        entry = self._previous.constants.get(name)
        if entry is None:
            return self.add_fixed(memoryview(fetch()))
        self.digests += split_digests(entry[1])
        return entry

    def _use(self, digests: list[bytes]) -> bytes:
        self.digests += digests
        return b"".join(digests)


def join_state(stored_root: bytes, fetch: Fetch) -> tuple[Pickled, Image]:
    """Read a state that has blocks, with writable buffers."""
    root = msgspec.msgpack.decode(stored_root, type=Root)
    reader = _Reader(fetch)
    data = root.data
    for depth in reversed(range(1, root.depth)):
        data = reader.read_movable(depth, data)
    manifest = msgspec.msgpack.decode(data, type=Manifest)
    stream = reader.read_movable(0, manifest.stream)
    buffers = [memoryview(buffer) for buffer in reader.read_fixed(manifest.buffers)]
    values = zip(manifest.constants, reader.read_fixed(manifest.constants.values()), strict=True)
    state = Pickled(stream, buffers, {name: partial(bytes, value) for name, value in values})
    size = len(stream) + manifest.size_of_extents
    return state, Image(stored_root, size, frozenset(reader.digests), reader.pieces, manifest.constants)


class _Reader:
    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self.digests: list[bytes] = []
        self.pieces: dict[int, list[Piece]] = {}

    def read_movable(self, depth: int, digests: bytes) -> bytes:
        pieces = self.pieces[depth] = []
        data = io.BytesIO()
        for block in self._blocks(digests):
            pieces.append(Piece.of(block))
            data.write(block)
        return data.getvalue()

    def read_fixed(self, entries: Iterable[Extent]) -> Iterator[bytearray]:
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

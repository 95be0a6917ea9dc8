"""A state is the same after it is split and joined, and a small change gives few new blocks."""

import random

import pytest

from rayraft.durable_actors.blocks import BLOCK_BYTES, Image, join_state, split_state
from rayraft.durable_actors.splitting import split
from rayraft.durable_actors.values import Pickled


class Shelf:
    """Keeps blocks as a store does."""

    def __init__(self):
        self.image = Image()
        self.blocks = {}

    def save(self, stream=b"", buffers=(), constants=None):
        """Return the bytes sent. The next save begins from what is loaded, as after a restart."""
        image, new = split_state(Pickled(stream, [*map(memoryview, buffers)], constants or {}), self.image)
        self.blocks = {digest: new.get(digest) or self.blocks[digest] for digest in image.digests}
        self.loaded, self.image = join_state(image.root, lambda digests: map(self.blocks.__getitem__, digests))
        assert self.image == image
        assert (self.loaded.stream, self.loaded.buffers) == (stream, [*buffers])
        assert not any(buffer.readonly for buffer in self.loaded.buffers)
        return len(image.root) + sum(map(len, new.values()))


def test_a_small_state_has_no_blocks():
    assert split_state(Pickled(b"stream"), Image()) == (Image(b"stream", 6), {})


def test_a_write_to_a_large_buffer_sends_one_block_and_little_of_the_index():
    shelf = Shelf()
    buffer = bytearray(random.Random(0).randbytes(30 << 20))
    shelf.save(buffers=[buffer])
    buffer[12_345_678] ^= 1
    assert shelf.save(buffers=[buffer]) < BLOCK_BYTES + 4000


@pytest.mark.parametrize("changed", range(3))
def test_an_append_to_any_part_of_the_stream_sends_little(changed):
    rng = random.Random(0)
    parts = [rng.randbytes(900_000) for _ in range(3)]
    shelf = Shelf()
    shelf.save(b"".join(parts))
    for size in 9, 9, 9000:
        parts[changed] += rng.randbytes(size)
        assert shelf.save(b"".join(parts)) < 3 * BLOCK_BYTES


@pytest.mark.parametrize(("size", "count"), [(100, 20_000), (5000, 400), (100_000, 20)])
def test_items_that_move_in_the_stream_or_among_the_buffers_are_not_sent_again(size, count):
    rng = random.Random(0)
    items = [rng.randbytes(size) for _ in range(count)]
    shelf = Shelf()
    for number in range(5):
        items = [*items[1:], rng.randbytes(size)]
        sent = shelf.save(b"".join(items), items if size > BLOCK_BYTES else ())
        assert number == 0 or sent < 3 * size + 4 * BLOCK_BYTES
    assert len(shelf.blocks) < 300


def test_a_constant_is_fetched_once_and_goes_with_its_name():
    value = random.Random(0).randbytes(40_000)
    shelf = Shelf()
    shelf.save(constants={"large": lambda: value, "empty": bytes})
    shelf.save(b"changed", constants={"large": None, "empty": None})
    assert {name: fetch() for name, fetch in shelf.loaded.constants.items()} == {"large": value, "empty": b""}
    shelf.save(b"changed", constants={"empty": None})
    assert [*shelf.blocks.values()] == [b"changed"]


@pytest.mark.parametrize("seed", range(10))
def test_pieces_cover_edited_data_stay_large_and_are_stable(seed):
    rng = random.Random(seed)
    make = rng.choice([rng.randbytes, bytes, lambda size: bytes(rng.choices(b"ab", [200, 1], k=size))])
    data = make(20_000)
    pieces = []
    for _ in range(100):
        start = rng.randrange(len(data) + 1)
        data = data[:start] + make(rng.choice([0, 1, 900])) + data[start + rng.choice([0, 1, 900]) :]
        pieces = split(data, pieces, 256)
        assert sum(piece.size for piece in pieces) == len(data)
        assert all(64 <= piece.size <= 256 for piece in pieces)
        assert split(data, pieces, 256) == pieces

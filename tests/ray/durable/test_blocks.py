"""A state is the same after it is split and joined, and a small change gives few new blocks."""

from __future__ import annotations

import pickle
import random

import pytest

from rayraft.ray.durable.blocks import BLOCK_BYTES, Image, join_state, split_state
from rayraft.ray.durable.frames import insert_headers, remove_headers
from rayraft.ray.durable.splitting import split
from rayraft.ray.durable.values import Pickled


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
    shelf = Shelf()
    shelf.save(b"stream", [b"", b"buffer"])
    assert not shelf.blocks


def test_a_write_to_a_large_buffer_sends_one_block_and_little_of_the_index():
    shelf = Shelf()
    buffer = bytearray(random.Random(0).randbytes(30 << 20))
    shelf.save(buffers=[buffer])
    buffer[12_345_678] ^= 1
    assert shelf.save(buffers=[buffer]) < BLOCK_BYTES + 4000


@pytest.mark.parametrize("changed", range(3))
def test_an_append_to_any_of_several_long_lists_sends_little(changed):
    rng = random.Random(0)
    lists = [[rng.random() for _ in range(100_000)] for _ in range(3)]
    shelf = Shelf()
    shelf.save(pickle.dumps(lists, 5))
    for count in 1, 1, 1000:
        lists[changed] += [rng.random() for _ in range(count)]
        assert shelf.save(pickle.dumps(lists, 5)) < 4 * BLOCK_BYTES


@pytest.mark.parametrize(("size", "count"), [(100, 20_000), (5000, 400), (100_000, 20)])
def test_buffers_that_move_are_not_sent_again_and_small_ones_share_blocks(size, count):
    rng = random.Random(0)
    buffers = [rng.randbytes(size) for _ in range(count)]
    shelf = Shelf()
    shelf.save(buffers=buffers)
    for _ in range(5):
        buffers = [*buffers[1:], rng.randbytes(size)]
        assert shelf.save(buffers=buffers) < size + 4 * BLOCK_BYTES
    assert len(shelf.blocks) < 160


def test_a_constant_is_fetched_once_and_goes_with_its_name():
    value = random.Random(0).randbytes(40_000)
    shelf = Shelf()
    shelf.save(constants={"large": lambda: value, "empty": bytes})
    shelf.save(b"changed", constants={"large": None, "empty": None})
    assert {name: fetch() for name, fetch in shelf.loaded.constants.items()} == {"large": value, "empty": b""}
    shelf.save(b"changed")
    assert not shelf.blocks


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


def test_frame_headers_are_found_around_large_values_and_any_bytes_are_restored():
    numbers = [*range(50_000)]
    stream = pickle.dumps([bytes(70_000), numbers, "x" * 70_000, bytearray(70_000), [*numbers]], 5)
    data, frames = remove_headers(stream)
    assert pickle.loads(data) == pickle.loads(stream)
    assert len(frames) >= 6
    for each in stream, stream[:100_000], b"", pickle.FRAME * 30, pickle.BINBYTES8 * 30:
        assert insert_headers(*remove_headers(each)) == each

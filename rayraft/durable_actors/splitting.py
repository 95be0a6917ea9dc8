"""Split bytes into blocks so that most blocks of their previous version recur, even if they have moved."""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from xxhash import xxh3_128_digest as digest_of

DIGEST_BYTES = 16
_HEAD_BYTES = 64
_MAX_CANDIDATES = 16  # of one search; repetitive data has the same head everywhere

__all__ = ["DIGEST_BYTES", "Piece", "digest_of", "split", "split_digests"]


class Piece(NamedTuple):
    """What it takes to find a block again."""

    digest: bytes
    size: int
    head: bytes

    @classmethod
    def of(cls, block: bytes | memoryview) -> Piece:
        return cls(digest_of(block), len(block), bytes(block[:_HEAD_BYTES]))


def split_digests(joined: bytes) -> list[bytes]:
    return [joined[start : start + DIGEST_BYTES] for start in range(0, len(joined), DIGEST_BYTES)]


def split(data: bytes, previous: Sequence[Piece], block_bytes: int) -> list[Piece]:
    """Return consecutive pieces that cover ``data``, none larger than ``block_bytes``.

    A rolling hash would need no previous version, but in Python it is a hundred times slower.
    """
    view = memoryview(data)
    growth = len(data) - sum(piece.size for piece in previous)
    pieces: list[Piece] = []
    covered = 0
    old_start = 0
    shift = 0  # by which the last piece that was found had moved
    misses = 0
    for piece in previous:
        # The search widens with each doubling of the misses, so its cost is proportional to the change.
        reach = 4 * block_bytes * misses if misses.bit_count() == 1 else 0
        for start in _candidates(data, piece.head, old_start + shift, old_start + growth, reach, covered):
            # A small gap takes in the next piece, or else the pieces would become ever smaller.
            is_usable = start == covered or start >= covered + block_bytes // 4
            if is_usable and digest_of(view[start : start + piece.size]) == piece.digest:
                if start > covered:
                    pieces += _split_evenly(view[covered:start], block_bytes)
                pieces.append(piece)
                covered = start + piece.size
                shift = start - old_start
                misses = 0
                break
        else:
            misses += 1
        old_start += piece.size
    if pieces and 0 < len(data) - covered < block_bytes // 4:
        covered -= pieces.pop().size
    return pieces + _split_evenly(view[covered:], block_bytes)


def _candidates(data: bytes, head: bytes, expected: int, from_end: int, reach: int, lowest: int) -> Iterator[int]:
    for start in expected, from_end:
        if start >= lowest and data.startswith(head, start):
            yield start
    start = max(lowest, expected - reach) - 1
    for _ in range(_MAX_CANDIDATES if reach else 0):
        start = data.find(head, start + 1, max(lowest, expected) + reach)
        if start < 0:
            return
        yield start


def _split_evenly(view: memoryview, block_bytes: int) -> list[Piece]:
    if not view:
        return []
    count = -(-len(view) // block_bytes)
    bounds = [len(view) * number // count for number in range(count + 1)]
    return [Piece.of(view[start:end]) for start, end in pairwise(bounds)]

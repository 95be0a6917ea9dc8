"""Hash a value whose objects are reachable by many paths, from a graph that has each object once.

The *tree digest* visits an object once per path, and stops only at cycles. Logs and records contain it, so every value
that can afford it keeps it. Any other value gets the *graph digest*, which takes O(n log n) time for n references.
The limits that choose between them are part of the stored format.
"""

import hashlib
import random
from collections import defaultdict
from collections.abc import Callable
from typing import Any

DIGEST_SIZE = 16
MAX_TREE_COST = 100_000_000  # values visited; this is the limit unless the graph itself is large
MAX_TREE_COST_PER_VALUE = 1_000
CYCLE_COST_FACTOR = 5  # the bytes of a vertex that leads to a cycle depend on the path, so they cannot be cached
_CHUNK_BYTES = 1 << 10  # smaller data is copied and joined, and larger data is shared
_MAX_CACHED_COST = 4_000
_MAX_MEMO_ENTRIES = 200_000

type Part = "bytearray | memoryview | int | list[Vertex]"  # data, a child's position, or a set's members
type Edges = list[list[tuple[int, int]]]  # for each vertex: (slot, child). The members of a set share one slot.


def new_hasher() -> Any:
    return hashlib.blake2b(digest_size=DIGEST_SIZE)


class Vertex:
    """One object. It takes the place of a hasher, and records what the object would write."""

    __slots__ = ("parts", "size")

    def __init__(self) -> None:
        self.parts: list[Part] = []
        self.size = 0  # the number of values that it holds directly

    def update(self, data: bytes | memoryview) -> None:
        if len(data) >= _CHUNK_BYTES:
            self.parts.append(memoryview(data))
        elif self.parts and type(last := self.parts[-1]) is bytearray and len(last) < _CHUNK_BYTES:
            last += data
        else:
            self.parts.append(bytearray(data))


class Graph:
    """The objects of a value. The first vertex is the root."""

    def __init__(self, vertices: list[Vertex], new_tree_hasher: Callable[[], Any]) -> None:
        self._vertices = vertices
        self._new_tree_hasher = new_tree_hasher  # that of the walk whose digest this must equal
        self._edges: Edges = [_edges_of(vertex) for vertex in vertices]
        self._reaches_cycle = [False] * len(vertices)
        self._min_costs = [0] * len(vertices)
        self._cached: dict[int, Vertex] = {}  # the bytes of small vertices, including those of their children

    def digest(self) -> bytes:
        limit = max(MAX_TREE_COST, MAX_TREE_COST_PER_VALUE * sum(vertex.size for vertex in self._vertices))
        self._estimate_cost(0, limit)
        if self._min_costs[0] > limit or self._tree_cost_exceeds(limit):
            return self._graph_digest()
        hasher = self._new_tree_hasher()
        self._write_tree(hasher, self._vertices[0], {0: 0})
        return hasher.digest()  # type: ignore[no-any-return]

    # --- the cost of the tree digest ----------------------------------------------------------------------------------

    def _estimate_cost(self, position: int, limit: int) -> None:
        """Find a lower bound by ignoring back edges. It is exact for a vertex that reaches no cycle."""
        costs, reaches_cycle, cost = self._min_costs, self._reaches_cycle, 0
        costs[position] = -1  # on the current path
        for _, child in self._edges[position]:
            if not costs[child]:
                self._estimate_cost(child, limit)
            reaches_cycle[position] |= costs[child] < 0 or reaches_cycle[child]
            cost += max(costs[child], 0)
        cost += self._vertices[position].size * (CYCLE_COST_FACTOR if reaches_cycle[position] else 1)
        costs[position] = min(cost, limit + 1)

    def _tree_cost_exceeds(self, limit: int) -> bool:
        """Count exactly, because the lower bound depends on the order of sets and all replicas must decide alike."""
        generator = random.Random(0)
        tags = [generator.getrandbits(128) for _ in self._vertices]  # their sum identifies a set of ancestors
        ancestors: set[int] = set()
        memo: dict[tuple[int, int], int] = {}

        def count(position: int, path: int, total: int) -> int:
            if not self._reaches_cycle[position]:
                return total + self._min_costs[position]
            if (known := memo.get((position, path))) is not None:
                return total + known
            before = total
            total += self._vertices[position].size * CYCLE_COST_FACTOR
            ancestors.add(position)
            for _, child in self._edges[position]:
                if child not in ancestors and (total := count(child, path + tags[position], total)) > limit:
                    return total
            ancestors.remove(position)
            if len(memo) >= _MAX_MEMO_ENTRIES:
                memo.clear()
            memo[position, path] = total - before
            return total

        return count(0, 0, 0) > limit

    # --- the tree digest ----------------------------------------------------------------------------------------------

    def _write_tree(self, hasher: Any, vertex: Vertex, ancestors: dict[int, int]) -> None:
        for part in vertex.parts:
            if isinstance(part, list):
                members = [self._new_tree_hasher() for _ in part]
                for member_hasher, member in zip(members, part, strict=True):
                    self._write_tree(member_hasher, member, ancestors)
                hasher.update(b"".join(sorted(member.digest() for member in members)))
            elif not isinstance(part, int):
                hasher.update(part)
            elif part in ancestors:
                hasher.update(b"cycle%d;" % ancestors[part])
            elif self._reaches_cycle[part] or self._min_costs[part] > _MAX_CACHED_COST:
                ancestors[part] = len(ancestors)
                self._write_tree(hasher, self._vertices[part], ancestors)
                del ancestors[part]
            else:
                if (cached := self._cached.get(part)) is None:
                    cached = self._cached[part] = Vertex()
                    self._write_tree(cached, self._vertices[part], ancestors)
                for chunk in cached.parts:
                    hasher.update(chunk)

    # --- the graph digest ---------------------------------------------------------------------------------------------

    def _graph_digest(self) -> bytes:
        """Hash the smallest graph that unfolds to the same tree, so that neither sharing nor set order matters."""
        labels, edges = [_label_of(vertex) for vertex in self._vertices], self._edges
        for _ in range(2):  # the first pass merges equal vertices, and the second numbers those that remain canonically
            blocks = partition(labels, edges)
            members = [member for _, member in sorted({block: vertex for vertex, block in enumerate(blocks)}.items())]
            labels = [labels[member] for member in members]
            edges = [sorted((slot, blocks[child]) for slot, child in edges[member]) for member in members]
        hasher = new_hasher()
        hasher.update(b"graph%d:" % len(labels))
        for label, children in zip(labels, edges, strict=True):
            hasher.update(b"%b%b;" % (label, b"".join(b"%d:%d," % edge for edge in children)))
        return hasher.digest()  # type: ignore[no-any-return]


def _edges_of(vertex: Vertex) -> list[tuple[int, int]]:
    edges: list[tuple[int, int]] = []
    for part in vertex.parts:
        if isinstance(part, int):
            edges.append((len(edges), part))
        elif isinstance(part, list):
            edges += [(-1, child) for member in part for child in member.parts if isinstance(child, int)]
    return edges


def _label_of(vertex: Vertex) -> bytes:
    """Hash a vertex without its children."""
    hasher = new_hasher()
    for part in vertex.parts:
        if isinstance(part, list):
            hasher.update(b"".join(sorted(map(_label_of, part))))
        else:
            hasher.update(b"@" if isinstance(part, int) else part)
    return hasher.digest()  # type: ignore[no-any-return]


def partition(labels: list[bytes], edges: Edges) -> list[int]:
    """Return each vertex's block in the coarsest partition in which a block's vertices have equal labels and children.

    This is partition refinement. The largest part of a block keeps its number, so a vertex moves O(log n) times. The
    numbers do not depend on the order of the vertices.
    """
    numbers = {label: number for number, label in enumerate(sorted(set(labels)))}
    block_of = [numbers[label] for label in labels]
    blocks: list[set[int]] = [set() for _ in numbers]
    parents: Edges = [[] for _ in labels]
    for vertex, children in enumerate(edges):
        blocks[block_of[vertex]].add(vertex)
        for slot, child in children:
            parents[child].append((slot, vertex))
    moved = list(range(len(labels)))
    while moved:
        changes = defaultdict[int, list[tuple[int, int]]](list)
        for child in moved:
            for slot, vertex in parents[child]:
                changes[vertex].append((slot, block_of[child]))
        splits: dict[int, dict[tuple[tuple[int, int], ...], set[int]]] = {}
        for vertex, changed in changes.items():
            splits.setdefault(block_of[vertex], {}).setdefault(tuple(sorted(changed)), set()).add(vertex)
        moved = []
        for block, by_change in sorted(splits.items()):
            parts = [blocks[block], *(by_change[change] for change in sorted(by_change))]
            parts[0].difference_update(*parts[1:])
            blocks[block] = max(parts, key=len)
            for part in parts:
                if part and part is not blocks[block]:
                    for vertex in part:
                        block_of[vertex] = len(blocks)
                    blocks.append(part)
                    moved += part
    return block_of

"""What a node's database costs: its options, the space of deleted rows, its files, and listings of keys."""

import itertools
import random
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from rocksdict import Checkpoint

from rayraft.machine.disk.rows import RowStore, table_prefix
from rayraft.storage.state import compaction, large_rows, state_db
from rayraft.storage.state.state_db import StateDatabase


class Node:
    def __init__(self, directory: Path) -> None:
        self.database, self.rows = StateDatabase(directory / "state"), RowStore()
        self.rows.engine = self.database
        self.targets = (directory / str(number) for number in itertools.count())

    def put(self, table: int, number: int, size: int | None) -> None:
        key = table_prefix(table) + b"%06d" % number
        self.rows.put(key, None if size is None else random.Random(key).randbytes(size), self.rows.get(key))

    def snapshot(self) -> Path:
        self.database.checkpoint(target := next(self.targets))
        self.settle()
        return target

    def settle(self) -> None:
        assert self.database._reclaimer is not None
        self.database._reclaimer.join()

    def files(self) -> list[Path]:
        return [file for file in self.snapshot().iterdir() if file.suffix in (".sst", ".blob")]

    def size(self) -> int:
        return sum(file.stat().st_size for file in self.files())

    def listing(self, reverse: bool = False) -> list[bytes]:
        return [key for key, _ in self.database.scan(b"", b"\xff", reverse, 10_000, with_values=False)[0]]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(compaction, "SPARE_DISK_BYTES", 0)
    node = Node(tmp_path)
    yield node
    node.database.close()


def test_restart_keeps_the_block_cache_and_bloom_filter_options(node: Node) -> None:
    def settings() -> list[str]:
        log = Path(node.database._source.path(), "LOG").read_text()
        return re.findall(r"(?:capacity |filter_policy|enable_blob_garbage_collection): (\S+)", log)

    node.database.write({b"a": b"1"})
    first = settings()
    node.database._source.set_options({"enable_blob_garbage_collection": "true"})
    node.database.reset(node.snapshot(), ())
    assert settings() == first
    assert {"bloomfilter", str(64 << 20)} <= set(first)


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("size", [300, 5000, 200_000])
@pytest.mark.parametrize("how", ["one range", "many ranges", "deletions", "shrinking"])
def test_disk_space_is_reclaimed_after_rows_are_deleted_or_shrunk(
    node: Node, how: str, size: int, restarts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.machine.disk.rows.MAX_UNFLUSHED_FREED_BYTES", 50_000)
    count = 2_000_000 // size
    tables = [2 * (number % 50 if how == "many ranges" else 0) + 2 for number in range(count)]
    for number, table in enumerate(tables):
        node.put(table, number, size)
        if number % (count // 10) == 0:
            node.put(table + 1, number, 600)  # live values among the garbage
    node.rows.flush()
    full, live = node.size(), [key for key in node.listing() if key[5] % 2]
    if "range" in how:
        node.database.delete_ranges([(table_prefix(table), table_prefix(table + 1)) for table in sorted({*tables})])
    else:
        for number, table in enumerate(tables):
            node.put(table, number, None if how == "deletions" else 1)
    with monkeypatch.context() as patch:
        if restarts:
            patch.setattr(compaction.SpaceReclaimer, "start", lambda self: None)
        checkpoint = node.snapshot()
    if restarts:
        node.database.reset(checkpoint, ())
        node.settle()
    assert node.size() < full / 8
    assert node.database.get_many(live) == [random.Random(key).randbytes(600) for key in live]


def test_deleting_a_few_rows_does_not_rewrite_blob_files(node: Node) -> None:
    for number in range(100):
        node.put(1 + (number < 10), number, 50_000)
    node.rows.flush()
    blobs = {file.name for file in node.files() if file.suffix == ".blob"}
    node.database.delete_ranges([(table_prefix(2), table_prefix(3))])
    node.snapshot()
    assert {file.name for file in node.files() if file.suffix == ".blob"} == blobs


@pytest.mark.parametrize("size", [100, 1000])
def test_snapshots_do_not_accumulate_files(node: Node, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "MAX_SMALL_FILES", 6)
    for number in range(20):
        node.put(1, number, size)
        node.rows.flush()
        assert len(node.files()) <= 8
    assert len(node.listing()) == 20


def bytes_read() -> int:
    return int(Path("/proc/thread-self/io").read_text().split()[1])


@pytest.mark.skipif(not Path("/proc/thread-self/io").exists(), reason="needs Linux's I/O accounting")
@pytest.mark.parametrize("reverse", [False, True])
def test_key_only_scan_does_not_read_large_values(node: Node, reverse: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_db, "SLOW_STEP_SECONDS", float("inf"))
    for number in range(30):
        node.put(1, number, 200_000 if number % 3 else 10)
    node.rows.flush()
    node.database.reset(node.snapshot(), ())
    before = bytes_read()
    assert node.listing(reverse) == sorted(
        (table_prefix(1) + b"%06d" % number for number in range(30)), reverse=reverse
    )
    assert bytes_read() - before < 200_000


def check_listings(node: Node) -> None:
    rng, model = random.Random(0), dict[bytes, bytes]()
    keys = [bytes([first]) + suffix for first in range(1, 9) for suffix in (b"", b"\0", b"x")]
    for step in range(600):
        rows = {key: rng.choice([None, b"s", b"large"]) for key in rng.sample(keys, 3)}
        assert node.database.write(rows)
        model = {key: row for key, row in {**model, **rows}.items() if row is not None}
        (low, high), reverse, limit = sorted(rng.sample(keys, 2)), rng.random() < 0.5, rng.randint(1, 8)
        if step % 20 == 0:
            node.database.delete_ranges([(low, high)])
            model = {key: row for key, row in model.items() if not low <= key < high}
        if step % 200 == 199:
            node.database.reset(node.snapshot(), ())
        expected = [(key, b"" if row == b"large" else row) for key, row in model.items() if low <= key < high]
        found = node.database.scan(low, high, reverse, limit, with_values=False)
        assert found == (sorted(expected, reverse=reverse)[:limit], len(expected) >= limit), "wrong keys"


@pytest.mark.parametrize("slow_step", [0.0, 1.0])
def test_key_only_scans_match_a_reference_model(node: Node, slow_step: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_db, "SLOW_STEP_SECONDS", slow_step)
    monkeypatch.setattr(large_rows, "LARGE_ROW_BYTES", 5)
    check_listings(node)


def test_planted_bug_leaving_the_large_row_index_stale_is_caught(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_rows, "LARGE_ROW_BYTES", 5)
    monkeypatch.setattr(state_db, "index_changes", lambda rows, _: large_rows.index_changes(rows, None))
    with pytest.raises(AssertionError, match="wrong keys"):
        check_listings(node)


def test_large_row_index_is_discarded_after_an_older_release_wrote_to_the_db(node: Node) -> None:
    node.database.write(dict.fromkeys([b"a", b"b"], bytes(20_000)))
    node.snapshot()
    source = node.database._source
    source.delete(b"a")
    Checkpoint(source).create_checkpoint(str(target := next(node.targets)))
    del source
    for _ in range(2):
        node.database.reset(target, ())
        node.database.write({b"c": bytes(20_000)})
        assert node.listing() == [b"b", b"c"]
        target = node.snapshot()

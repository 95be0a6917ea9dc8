"""Large and slow queries on real nodes, over links and over remote calls."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

import rayraft
from rayraft.machine.oversized import MAX_INLINE_RESULT_BYTES
from tests.support import until

pytestmark = pytest.mark.cluster
MIB = 1 << 20


class Archive(rayraft.KeyValue):
    @rayraft.command
    def fill(self, mebibytes: int) -> None:
        self.put_many({f"part{number:03}": bytes([number]) * MIB for number in range(mebibytes)})

    @rayraft.query
    def count_when_open(self, gate: str) -> int:
        Path(f"{gate}.begun").touch()
        while not os.path.exists(gate):
            pass
        return self.count()


@pytest.mark.parametrize("links", [True, pytest.param(False, marks=pytest.mark.long)])
def test_large_and_slow_queries_leave_the_group_serving(
    start_group: Callable[..., rayraft.Handle], links: bool, tmp_path: Path
) -> None:
    archive = start_group(Archive, "archive", settings=rayraft.Settings(links=links), timeout_s=60)
    parts = MAX_INLINE_RESULT_BYTES // MIB + 1
    archive.fill(parts)
    expected = [(f"part{number:03}", bytes([number]) * MIB) for number in range(parts)]
    assert archive.scan("part") == expected
    assert archive.options(read="follower").scan_range("part") == expected
    with rayraft.watch(archive, "part") as watch:
        assert [watch.next(60)[1:3] for _ in expected] == expected

    slow = archive.count_when_open.remote(str(tmp_path / "gate"))
    until((tmp_path / "gate.begun").exists)
    archive.put("part000", "written meanwhile")
    assert archive.get("part000") == "written meanwhile"
    assert not slow.done()
    (tmp_path / "gate").touch()
    assert slow.result() == parts


class Spinner:
    def __init__(self, on_disk: bool) -> None:
        self.rows = rayraft.DiskDict() if on_disk else {}

    @rayraft.command
    def put(self, key: str) -> int:
        self.rows[key] = 1
        return len(self.rows)

    @rayraft.query
    def spin(self, directory: str) -> str:
        """Never return in the first process that runs this."""
        is_first = not os.listdir(directory)
        Path(directory, str(os.getpid())).touch()
        while is_first:
            pass
        return "done"


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "on_disk"), [(1, False), (3, True)])
def test_endless_query_blocks_no_writes_and_its_process_is_killed(
    start_group: Callable[..., rayraft.Handle], nodes: int, on_disk: bool, tmp_path_factory: pytest.TempPathFactory
) -> None:
    spinner = start_group(Spinner, "spinner", args=(on_disk,), nodes=nodes, timeout_s=120)
    directory = tmp_path_factory.mktemp("runs")
    spinner.put("before")
    endless = spinner.spin.remote(str(directory))
    until(lambda: os.listdir(directory))
    [first] = os.listdir(directory)
    assert spinner.put("meanwhile") == 2
    if on_disk:
        with pytest.raises(rayraft.QueryAborted, match="could not run in a forked process"):
            endless.result()
    else:
        assert endless.result() == "done"
    until(lambda: not os.path.exists(f"/proc/{first}"))
    assert spinner.put("after") == 3
    assert len(os.listdir(directory)) == (1 if on_disk else 2)

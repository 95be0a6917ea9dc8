"""A stored group with state on disk opens from its disks, from its backup and from its archive."""

import importlib
import json
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.restoring import (
    archived_entries,
    closing_entry,
    earliest_time,
    point_at,
    point_of,
    restore_to_disk,
)
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import pack_class
from rayraft.machine.code.modules import restoring_overlay
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import encode_request
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica.disk_state import DiskState
from rayraft.storage.guards.identity import create_identity, seal
from rayraft.storage.seeding import seed_disk
from rayraft.storage.state.state_db import STATE_DIRECTORY, StateDatabase
from tests.releases.calls import HERE, PROGRAMS, shown
from tests.releases.support import Founding, StoredGroup, plant
from tests.replica.support import Caller, ask, result_of
from tests.tarballs import extract

SAMPLES = sorted(HERE.glob("*/crawl.txz"))
WITH_ONE_SNAPSHOT = (
    "49ac2bd",
    "5771ab7",
    "6662380",
    "6814500",
    "6ead5e6",
)  # from 1.1.0 on, a shutdown archives another
stored = pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.parent.name)


def unpack(sample: Path, target: Path) -> dict[str, Any]:
    extract(sample.read_bytes(), target, "fully_trusted")
    expected: dict[str, Any] = json.loads(sample.with_suffix(".json").read_text())
    return expected


def test_at_least_one_stored_disk_state_sample_exists() -> None:
    assert SAMPLES


@pytest.mark.long
@stored
def test_archive_written_by_an_older_release_passes_verification(sample: Path, tmp_path: Path) -> None:
    unpack(sample, tmp_path)
    chain = Chain(open_bucket(str(tmp_path / "archive")))
    verdict = verify_archive(chain)
    assert (verdict.damage, verdict.latest_restorable) == ([], True)
    head = chain.head()
    assert head.base.has_part_list
    assert head.first_segment


@stored
def test_archive_written_by_an_older_release_supports_point_in_time_restore(sample: Path, tmp_path: Path) -> None:
    unpack(sample, tmp_path)
    chain = Chain(open_bucket(str(tmp_path / "archive")))
    head = chain.head()
    first, last = (point_at(chain, head, time) for time in (earliest_time(chain, head), head.time))
    assert first.base.index <= first.last_index < last.last_index == head.last_index
    assert (first.base.index == head.base.index) == (sample.parent.name in WITH_ONE_SNAPSHOT)
    assert sum(map(len, archived_entries(chain, last))) == head.last_index - head.base.index


class DiskGroup(StoredGroup):
    """A stored group of one node, with the database that holds its rows."""

    def start(self, node: NodeId, **more: Any) -> None:
        disk = self.disks[node]
        self._machine, self._database = disk.machine(self.founding), StateDatabase(disk.path / STATE_DIRECTORY)
        super().start(node, disk=DiskState(self._machine.rows, self._database, disk.snapshots()), **more)

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        return self._machine

    def close(self) -> None:
        super().close()
        self._database.close()

    def ask(self, method: str, *args: Any) -> Any:
        answers = ask(self.elect(), method, *args)
        self.until(lambda: answers)
        return result_of(answers)

    def run(self, method: str, *args: Any, **kwargs: Any) -> Any:
        caller = Caller(self, self.elect())
        caller.requests[1] = encode_request(caller.session, 1, 0, [encode_call(method, args, kwargs)])
        answers = caller.repeat(self.elect(), 1)
        self.until(lambda: answers)
        return result_of(answers)


@contextmanager
def opened(data_dir: Path, founding: Founding) -> Iterator[DiskGroup]:
    with restoring_overlay(), closing(DiskGroup(data_dir, founding)) as group:
        group.catch_up()
        yield group


def plant_archive(archive: Path, data_dir: Path) -> None:
    """Give a new group of one node the latest state in an archive, as `rayraft.restore` does."""
    chain, directory, members = Chain(open_bucket(str(archive))), data_dir / "node-1", Configuration(voters=(1,))
    point = point_of(chain.url, chain.head())
    identity = create_identity(directory, group="restored", cluster_id="c", node_id=1, voters=(1,), awaiting=True)
    seed_disk(directory, identity, members, partial(restore_to_disk, chain, point, closing_entry(point, None), members))
    seal(directory)


@pytest.mark.long
@stored
@pytest.mark.parametrize("source", ["data", "backup", "archive"])
def test_disk_state_from_an_older_release_opens_intact_and_accepts_writes(
    sample: Path, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = unpack(sample, tmp_path)
    monkeypatch.syspath_prepend(str(PROGRAMS / "crawl"))
    founding: Founding = importlib.import_module("crawl").Crawl, (), {}
    monkeypatch.setitem(sys.modules, "crawl", sys.modules.pop("crawl"))  # so that it is removed after the test
    data_dir = tmp_path / ("data" if source == "data" else "new")
    if source == "archive":
        plant_archive(tmp_path / "archive", data_dir)
    elif source == "backup":
        founding = plant(tmp_path / "backup", data_dir)
    with opened(data_dir, founding) as crawl:
        assert shown(crawl.ask("everything")) == expected["everything"]
        assert crawl[1].machine.digests.of_object().hex() == expected["digest"]
        crawl.run("visit", "today")
        assert "'today'" in crawl.ask("everything")[0]


@pytest.mark.long
@pytest.mark.parametrize("sample", sorted(HERE.glob("*/expiring.txz")), ids=lambda path: path.parent.name)
def test_store_with_ttls_from_an_older_release_loads_unchanged_and_can_be_upgraded(
    sample: Path, tmp_path: Path
) -> None:
    expected, current = unpack(sample, tmp_path), pack_class(rayraft.DiskKeyValue)
    with opened(tmp_path / "data", (rayraft.DiskKeyValue, (), {})) as store:
        assert store.ask("count") == expected["count"]
        assert store[1].machine.digests.of_object().hex() == expected["digest"]
        assert store.run(UPGRADE_COMMAND, 0, current) == 1
        store.run("put", "key 1", "brief", ttl=0)
        store.until(lambda: not store.ask("contains", "key 1"))
        assert store.ask("count") == expected["count"] - 1

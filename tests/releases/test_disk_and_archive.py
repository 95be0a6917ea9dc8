"""A stored group with state on disk opens from its disks, from its backup and from its archive."""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.restoring import archived_entries, earliest_time, point_at
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from tests.releases.calls import HERE, PROGRAMS, shown
from tests.support import until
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


@stored
@pytest.mark.cluster
@pytest.mark.long
@pytest.mark.parametrize("source", ["data", "backup", "archive"])
def test_disk_state_from_an_older_release_opens_intact_and_accepts_writes(
    sample: Path, source: str, start_group: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = unpack(sample, tmp_path)
    monkeypatch.syspath_prepend(str(PROGRAMS / "crawl"))
    cls = importlib.import_module("crawl").Crawl
    monkeypatch.setitem(sys.modules, "crawl", sys.modules.pop("crawl"))  # so that it is removed after the test
    if source == "data":
        crawl = start_group(cls, "crawl", nodes=1, data_dir=tmp_path / "data", archive=False)
    elif source == "archive":
        crawl = start_group(cls, "crawl", nodes=1, archive=tmp_path / "archive", takeover=True)
    else:
        start_group.names.append("crawl")  # type: ignore[attr-defined]
        crawl = rayraft.restore(tmp_path / "backup", name="crawl", nodes=1, data_dir=tmp_path / "new", supervise=False)
    assert shown(crawl.everything()) == expected["everything"]
    assert crawl.cluster.wait_until_equal()[1][1] == expected["digest"]
    crawl.visit("today")
    assert "'today'" in crawl.everything()[0]


@pytest.mark.parametrize("sample", sorted(HERE.glob("*/expiring.txz")), ids=lambda path: path.parent.name)
@pytest.mark.cluster
@pytest.mark.long
def test_store_with_ttls_from_an_older_release_loads_unchanged_and_can_be_upgraded(
    sample: Path, start_group: Callable[..., Any], tmp_path: Path
) -> None:
    expected = unpack(sample, tmp_path)
    store = start_group(rayraft.DiskKeyValue, "expiring", nodes=1, data_dir=tmp_path / "data", upgrade=False)
    assert store.count() == expected["count"]
    assert store.cluster.wait_until_equal()[1][1] == expected["digest"]
    store.cluster.upgrade(rayraft.DiskKeyValue)
    store.put("key 1", "brief", ttl=0)
    until(lambda: not store.contains("key 1"))
    assert store.count() == expected["count"] - 1

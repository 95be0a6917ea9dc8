"""Which disks `start` takes for a copy. `tests.replica.test_inherited_runs` covers what a copy does."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rayraft.ray.machines import disk_survey
from rayraft.ray.machines.disk_survey import _set_aside, examine
from rayraft.ray.machines.placement import Placement
from rayraft.ray.process.directory_lease import acquire_lease
from rayraft.storage.guards.identity import read_identity
from rayraft.storage.guards.provenance import record_copy
from rayraft.util.process_state import ProcessState
from tests.clusters.support import machine
from tests.ray.machines.survey_support import at, decided, founded

NODES = (1, 2, 3)
Start = Callable[..., str]


@pytest.fixture
def original(tmp_path: Path) -> Path:
    for node in NODES:
        founded(directory := tmp_path / "original" / f"node-{node}", node)
        acquire_lease(directory).release()
    return tmp_path / "original"


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Start:
    def start(data_dir: Path, reached: tuple[int, ...] = NODES, holder: ProcessState = ProcessState.EXITED) -> str:
        """Plan a start, let the ``reached`` nodes open their disks, and return the ID of the copy."""
        monkeypatch.setattr(disk_survey, "process_state", lambda _: holder)
        answers = {at("m"): examine(str(data_dir))}
        specs = decided(monkeypatch, answers, [machine("m")], str(data_dir), Placement(allow_colocated=True)).specs
        (copy_id,) = {spec.copy_id for spec in specs}
        for directory in (data_dir / f"node-{node}" for node in reached):
            record_copy(directory, copy_id)
            acquire_lease(directory).release()
        return copy_id

    return start


@pytest.mark.parametrize("holder", ProcessState)
def test_restarted_or_renamed_disks_are_no_copy(original: Path, start: Start, holder: ProcessState) -> None:
    assert not start(original, holder=holder)
    assert not start(original.rename(original.with_name("renamed")), holder=holder)


def test_disks_that_moved_to_another_file_system_are_no_copy(original: Path, start: Start) -> None:
    moved = shutil.copytree(original, original.with_name("moved"))
    shutil.rmtree(original)
    assert not start(moved)


def test_one_copied_disk_among_originals_is_no_copy(original: Path, start: Start) -> None:
    shutil.copytree((original / "node-3").rename(original.with_name("aside")), original / "node-3")
    assert not start(original)


def test_each_copy_keeps_an_id_of_its_own(original: Path, start: Start) -> None:
    first = start(copy := shutil.copytree(original, original.with_name("copy")))
    assert first
    assert start(copy) == first
    assert start(shutil.copytree(copy, original.with_name("second"))) not in ("", first)
    assert not start(original)


@pytest.mark.parametrize("reached", [(), (1,), (1, 2)])
def test_copy_stays_one_after_an_interrupted_start(original: Path, start: Start, reached: tuple[int, ...]) -> None:
    first = start(copy := shutil.copytree(original, original.with_name("copy")), reached)
    second = start(copy)
    assert second
    assert second == first or len(reached) < 2, "a majority may have logged the pause"


def test_superseded_disks_are_a_copy(original: Path, start: Start) -> None:
    for directory in (original / f"node-{node}" for node in NODES):
        _set_aside(str(directory), read_identity(directory).disk_id)
    copy_id = start(original / "stale-c")
    assert copy_id
    assert start(original / "stale-c") == copy_id

import shutil
from pathlib import Path

import pytest

from rayraft.storage.guards.directory_lease import DirectoryLease, LeaseOwner
from rayraft.storage.guards.identity import create_identity
from rayraft.storage.guards.provenance import (
    PROVENANCE_FILE,
    Provenance,
    read_provenance,
    record_archive_granted,
    record_previous_holder,
)
from rayraft.util.process_state import ProcessState


def run_node(directory: Path, *, holder: ProcessState = ProcessState.EXITED) -> DirectoryLease:
    record_previous_holder(directory, lambda _: holder)
    lease = DirectoryLease(directory, LeaseOwner(), lambda _: ProcessState.EXITED, shared=True)
    lease.acquire()
    return lease


@pytest.fixture
def original(tmp_path: Path) -> Path:
    create_identity(tmp_path / "original", group="g", cluster_id="id", node_id=1, voters=(1,))
    run_node(tmp_path / "original").release()
    return tmp_path / "original"


@pytest.mark.parametrize("holder", ProcessState)
def test_restarted_or_renamed_directory_is_not_marked_as_a_copy(original: Path, holder: ProcessState) -> None:
    run_node(original, holder=holder).release()
    run_node(moved := original.rename(original.with_name("moved")), holder=holder)
    assert not (moved / PROVENANCE_FILE).exists()


def test_copied_data_directory_owns_no_archive_until_one_is_explicitly_granted(original: Path) -> None:
    copy = shutil.copytree(original, original.with_name("copy"))
    for _ in range(2):
        run_node(copy).release()
        assert read_provenance(copy) == Provenance(own_archives=(), source=str(original))
    record_archive_granted(copy, "s3://bucket/staging")
    run_node(copy).release()
    assert read_provenance(copy).own_archives == ("s3://bucket/staging",)
    run_node(second := shutil.copytree(copy, original.with_name("second")))
    assert read_provenance(second).own_archives == ()


@pytest.mark.parametrize(("holder", "own_archives"), [(ProcessState.EXITED, None), (ProcessState.UNKNOWN, ())])
def test_directory_copy_is_treated_as_a_move_only_if_the_old_node_is_known_to_be_dead(
    original: Path, holder: ProcessState, own_archives: tuple[str, ...] | None
) -> None:
    copy = shutil.copytree(original, original.with_name("copy"))
    shutil.rmtree(original)
    run_node(copy, holder=holder)
    assert read_provenance(copy).own_archives == own_archives


def test_directory_taken_from_a_possibly_live_node_is_flagged_until_granted_an_archive(original: Path) -> None:
    run_node(original)
    run_node(original, holder=ProcessState.UNKNOWN).release()
    run_node(original)
    assert read_provenance(original) == Provenance(may_have_twin=True)
    record_archive_granted(original, "s3://bucket/kv")
    assert read_provenance(original) == Provenance()


def test_directory_with_a_corrupt_provenance_file_is_treated_as_a_copy(original: Path) -> None:
    (original / PROVENANCE_FILE).write_text("{}")
    assert read_provenance(original).own_archives == ()

"""A node's record of the entries at which its processes have died, and how often. It outlives them."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rayraft.replica.memory.forked import fork
from rayraft.storage.crash_marker import CrashMarker, CrashRecord

PROGRAM = """
import os, pathlib, signal, sys
from rayraft.storage.crash_marker import CrashMarker
deaths = CrashMarker.open_file(pathlib.Path(sys.argv[1]))
deaths.record.applying = deaths.record.applied = 6; deaths.record.applying = 7; deaths.begin_call(2, 1)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_crash_marker_records_the_entry_being_applied_at_sigkill(tmp_path: Path) -> None:
    for count in (1, 2):
        ended = subprocess.run([sys.executable, "-c", PROGRAM, str(tmp_path / "applying")], check=False)
        assert ended.returncode == -signal.SIGKILL
        if count == 2:
            deaths = CrashMarker.open_file(tmp_path / "applying")
            assert (
                deaths.crashed_entry_index,
                deaths.crash_count,
                deaths.crashed_call_position,
                deaths.highest_applied,
            ) == (7, 2, (2, 1), 6)


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="maps are looked up in /proc")
def test_crash_marker_file_is_unmapped_after_close_and_in_forked_children(tmp_path: Path) -> None:
    path = tmp_path / "applying"

    def maps() -> str:
        return Path("/proc/self/maps").read_text()

    deaths = CrashMarker.open_file(path)
    assert str(path) in maps()
    copy = fork(lambda: b"busy" if str(path) in maps() else b"free")
    assert copy.wait(60) == b"free"
    deaths.record.applying = 3
    deaths.close()
    deaths.record.applying = 4
    assert str(path) not in maps()
    assert CrashMarker.open_file(path).crashed_entry_index == 3


def again(notes: CrashRecord) -> CrashMarker:
    """Return the record as the next process of the same node sees it."""
    return CrashMarker(notes)


def test_exit_between_entries_or_after_a_handled_error_marks_no_entry_as_the_crash_cause() -> None:
    notes = CrashRecord()
    deaths = again(notes)
    deaths.record.applying = deaths.record.applied = 4
    assert again(notes).crashed_entry_index == 0
    deaths = again(notes)
    deaths.record.applying = 5
    deaths.record_handled_error()  # an error that the process has noticed
    assert again(notes).crashed_entry_index == 0


def test_crash_count_tracks_consecutive_crashes_at_the_same_entry() -> None:
    notes = CrashRecord()
    for index, count in ((5, 1), (5, 2), (9, 1), (5, 1), (5, 2), (5, 3)):
        again(notes).record.applying = index
        deaths = again(notes)
        assert (deaths.crashed_entry_index, deaths.crash_count) == (index, count)
    assert again(notes).crash_count == 3, "a process that did not get there changes nothing"


def test_crash_count_is_reset_by_a_new_repair_but_not_by_replaying_the_same_repair() -> None:
    notes = CrashRecord()
    for _ in range(3):
        again(notes).record.applying = 5
    deaths = again(notes)
    deaths.record_repairs(1)
    assert deaths.crash_count == 0
    deaths.record.applying = 5
    deaths = again(notes)
    deaths.record_repairs(0)  # it does not know the repair yet
    deaths.record_repairs(1)
    assert deaths.crash_count == 1


def test_crash_marker_is_synced_to_disk_once_an_entry_that_crashed_applies_successfully() -> None:
    record, synced = CrashRecord(applying=7, applied=6), []
    marker = CrashMarker(record, lambda: synced.append(CrashRecord.from_buffer_copy(record)))
    marker.record_survival()
    assert [CrashMarker(each).highest_applied for each in synced] == [7]


class Disk:
    """The synced copy of a marker, which is all that a power loss is certain to leave."""

    def __init__(self) -> None:
        self.synced = CrashRecord()

    def open(self, record: CrashRecord, boot: str, last_index: int) -> CrashMarker:
        marker = CrashMarker(record, lambda: setattr(self, "synced", CrashRecord.from_buffer_copy(record)))
        marker.begin_boot(boot, last_index)
        return marker


def test_after_a_power_loss_every_entry_in_the_log_is_treated_as_possibly_applied() -> None:
    disk = Disk()
    record = disk.open(CrashRecord(), "first boot", 0).record
    record.applying = record.applied = 7
    record = disk.open(disk.synced, "second boot", 9).record
    record.applying, record.applied = 7, 6  # now the acknowledged entry crashes the process
    assert disk.open(record, "second boot", 9).highest_applied == 9


def test_entry_being_applied_at_a_power_loss_is_treated_as_possibly_applied() -> None:
    disk = Disk()
    disk.open(CrashRecord(), "first boot", 0)
    disk.synced.applying, disk.synced.applied = 7, 6
    assert disk.open(disk.synced, "second boot", 9).highest_applied == 9


def test_entry_that_crashed_the_process_still_counts_as_unapplied_after_a_power_loss() -> None:
    disk = Disk()
    record = disk.open(CrashRecord(), "first boot", 0).record
    record.applying, record.applied = 7, 6
    assert disk.open(record, "first boot", 9).highest_applied == 6
    assert disk.open(disk.synced, "second boot", 9).highest_applied == 6


def test_crash_marker_detects_a_power_loss_even_after_its_crashed_entry_was_cleared() -> None:
    disk = Disk()
    disk.open(CrashRecord(applying=7, applied=6), "first boot", 7).clear_crashed_entry()
    assert disk.open(disk.synced, "second boot", 20).highest_applied == 20


def test_reboot_after_a_clean_shutdown_keeps_the_exact_applied_index() -> None:
    disk = Disk()
    marker = disk.open(CrashRecord(), "first boot", 0)
    marker.record.applying = marker.record.applied = 7
    marker.close()
    assert disk.open(disk.synced, "second boot", 9).highest_applied == 7

"""The events of a node are kept for a week, and never stand in its way."""

import os
import time
from pathlib import Path

import pytest

from rayraft.storage import event_log
from rayraft.storage.event_log import EVENTS_FILE, RETENTION_SECONDS, EventLog, read_events


def test_recorded_events_are_persisted_in_an_owner_only_file(tmp_path: Path) -> None:
    EventLog(tmp_path).record("has started [1] Ü \ud800", at=time.time())
    EventLog(tmp_path).record("node 2 leads", of_group=True)
    found = read_events(tmp_path)
    assert [event.what for event in found] == ["has started [1] Ü ?", "node 2 leads"]
    assert [event.of_group for event in found] == [False, True]
    assert (tmp_path / EVENTS_FILE).stat().st_mode & 0o077 == 0, "they may quote users' data"


def test_events_are_pruned_by_age_and_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "MAX_EVENTS", 5)
    old = EventLog(tmp_path)
    old.record("long ago", at=time.time() - RETENTION_SECONDS - 1)
    old.record("lately")
    EventLog(tmp_path)
    assert [event.what for event in read_events(tmp_path)] == ["lately"]
    busy = EventLog(tmp_path)
    for number in range(30):
        busy.record(str(number))
        assert len(read_events(tmp_path)) <= 10
    assert read_events(tmp_path)[-1].what == "29"


def test_truncated_and_malformed_event_lines_are_skipped(tmp_path: Path) -> None:
    EventLog(tmp_path).record("whole")
    with open(tmp_path / EVENTS_FILE, "ab") as file:
        file.write(b'{"time": 1.0, "wha\n[]\n{"time": "x", "what": 1}\n')
    EventLog(tmp_path).record("next")
    assert [event.what for event in read_events(tmp_path)] == ["whole", "next"]


def test_recording_an_event_in_a_missing_directory_does_not_raise(tmp_path: Path) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    found = EventLog(gone)
    os.rmdir(gone)
    found.record("lost")
    assert read_events(gone) == []
    assert not gone.exists()


def test_event_appended_after_a_torn_line_starts_a_new_line(tmp_path: Path) -> None:
    EventLog(tmp_path).record("whole")
    with open(tmp_path / EVENTS_FILE, "ab") as file:
        file.write(b'{"time": 1.0, "wha')
    EventLog(tmp_path).record("has started")
    assert [event.what for event in read_events(tmp_path)] == ["whole", "has started"]

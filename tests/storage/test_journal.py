"""The events of a node are kept for a week, and never stand in its way."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from rayraft.storage import event_log
from rayraft.storage.event_log import EVENTS_FILE, RETENTION_SECONDS, EventLog, read_events


def test_events_outlive_the_process(tmp_path: Path) -> None:
    EventLog(tmp_path).record("has started [1] Ü \ud800", at=time.time())
    EventLog(tmp_path).record("node 2 leads", of_group=True)
    found = read_events(tmp_path)
    assert [event.what for event in found] == ["has started [1] Ü ?", "node 2 leads"]
    assert [event.of_group for event in found] == [False, True]
    assert (tmp_path / EVENTS_FILE).stat().st_mode & 0o077 == 0, "they may quote users' data"


def test_old_events_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_line_that_was_cut_short_is_left_out(tmp_path: Path) -> None:
    EventLog(tmp_path).record("whole")
    with open(tmp_path / EVENTS_FILE, "ab") as file:
        file.write(b'{"time": 1.0, "wha\n[]\n{"time": "x", "what": 1}\n')
    EventLog(tmp_path).record("next")
    assert [event.what for event in read_events(tmp_path)] == ["whole", "next"]


def test_a_disk_that_cannot_be_written_is_no_failure(tmp_path: Path) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    found = EventLog(gone)
    os.rmdir(gone)
    found.record("lost")
    assert read_events(gone) == []
    assert not gone.exists()


def test_an_event_after_a_loss_of_power_has_a_line_of_its_own(tmp_path: Path) -> None:
    EventLog(tmp_path).record("whole")
    with open(tmp_path / EVENTS_FILE, "ab") as file:
        file.write(b'{"time": 1.0, "wha')
    EventLog(tmp_path).record("has started")
    assert [event.what for event in read_events(tmp_path)] == ["whole", "has started"]

"""A node's event log: a file of JSON lines in its data directory that can be read without rayraft."""

import json
import os
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

from rayraft.storage.files import private_opener, write_file

EVENTS_FILE: Final = "events"
RETENTION_SECONDS: Final = 7 * 24 * 3600.0
MAX_EVENTS: Final = 10_000


class Event(NamedTuple):
    time: float  # Unix time
    what: str
    of_group: bool = False  # a group-wide event, which every node records with the same text


class EventLog:
    """The event log of one node. Trimming keeps one week of events, up to `MAX_EVENTS`.

    The log is only for operators. An event that cannot be written, for example on a full disk, is dropped.
    """

    def __init__(self, directory: str | Path) -> None:
        self._path = Path(directory) / EVENTS_FILE
        self._lock = threading.Lock()
        self._line_count = 0
        self._trim()
        self._terminate_last_line()

    def _terminate_last_line(self) -> None:
        """Terminate a last line truncated by a power loss, so that the next event starts on a new line."""
        try:
            with open(self._path, "rb+") as file:
                file.seek(-1, os.SEEK_END)
                if file.read() != b"\n":
                    file.write(b"\n")
        except OSError:  # the file is empty or missing, or the disk is not writable
            return

    def _trim(self) -> None:
        events = read_events(self._path.parent)
        retained = [event for event in events if event.time > time.time() - RETENTION_SECONDS][-MAX_EVENTS:]
        self._line_count = len(retained)
        if len(retained) < len(events):
            try:
                write_file(self._path, b"".join(map(_encode_line, retained)))
            except OSError:
                self._line_count = 0

    def record(self, message: str, *, at: float | None = None, of_group: bool = False) -> None:
        with self._lock:
            if self._line_count >= 2 * MAX_EVENTS:
                self._trim()
            self._line_count += 1
            try:
                with open(self._path, "ab", opener=private_opener) as file:
                    file.write(_encode_line(Event(time.time() if at is None else at, message, of_group)))
            except OSError:
                return


def _encode_line(event: Event) -> bytes:
    text = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(event.time))
    return json.dumps({"utc": text, **event._asdict()}, ensure_ascii=False).encode(errors="replace") + b"\n"


def read_events(directory: str | Path) -> list[Event]:
    """Return the events recorded in ``directory``, skipping lines truncated by a crash."""
    try:
        lines = (Path(directory) / EVENTS_FILE).read_bytes().splitlines()
    except OSError:
        return []
    events = []
    for line in lines:
        try:
            event = json.loads(line.strip(b"\0"))  # a power loss leaves zeros where a line was truncated
            events.append(Event(float(event["time"]), str(event["what"]), bool(event.get("of_group"))))
        except ValueError, KeyError, TypeError:
            continue
    return events

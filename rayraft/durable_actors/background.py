"""``save_every``: a thread saves the state, so that calls need not."""

import logging
import threading
import time
from collections.abc import Callable

from rayraft.durable_actors.saver import Saver
from rayraft.errors import StaleFence

log = logging.getLogger("rayraft")
RUN_TIME_PER_PAUSE = 4  # if the interval allows, the actor runs this many times as long as pickling has paused it


class BackgroundSaves:
    """Calls ``save``, which pickles the state at a safe moment and commits it.

    It does so even if no call has run, because the actor's own threads and tasks may change the state.
    """

    def __init__(self, save: Callable[[], None], saver: Saver, interval: float) -> None:
        self._save = save
        self._saver = saver
        self._interval = interval
        self._has_failed = False
        self._has_warned_of_pauses = False
        self._stopping = threading.Event()

    @property
    def is_behind(self) -> bool:
        """Whether a crash could lose more than the interval. Calls must then save, and so raise or wait."""
        return self._has_failed or self._saver.is_waiting_for_store

    def start(self) -> None:
        threading.Thread(target=self._run, name="rayraft-save-every", daemon=True).start()

    def stop(self) -> None:
        """Begin no further save. One that is under way goes on."""
        self._stopping.set()

    def _run(self) -> None:
        delay = self._interval
        while not self._stopping.wait(min(delay, threading.TIMEOUT_MAX)):
            began = time.monotonic()
            self.save_once()
            delay = self.delay_after(time.monotonic() - began)

    def save_once(self) -> None:
        try:
            self._save()
        except BaseException as error:  # whatever ends this thread would end the saves unnoticed
            if not self._has_failed and not self._stopping.is_set():
                log.warning("a background save has failed, so every call saves until one succeeds: %s", error)
            self._has_failed = True
            if isinstance(error, StaleFence):
                self.stop()
        else:
            self._has_failed = False

    def delay_after(self, duration: float) -> float:
        """Return the time from the end of a save that took this long to the next one.

        Calls run from the end of one pause to the next, for no longer than the interval, since that bounds the loss.
        """
        pause = self._saver.staging_seconds
        if pause > self._interval and not self._has_warned_of_pauses:
            self._has_warned_of_pauses = True
            text = "a save pauses this actor for %.2g s, which is most of its time. Raise save_every, which is %g"
            log.warning(text, pause, self._interval)
        wanted = max(self._interval - pause, RUN_TIME_PER_PAUSE * pause)
        sending = duration - pause
        return max(0.0, min(wanted, self._interval) - sending)

"""Call a durable actor's store, and wait while it is down."""

import logging
import math
import time
from typing import Any

from rayraft.client.handle import Handle, group_of
from rayraft.errors import (
    BadConfiguration,
    CommandTimeout,
    NoQuorum,
    NoSuchGroup,
    Overloaded,
    SessionExpired,
    StaleFence,
    WrongGroup,
)

log = logging.getLogger("rayraft")
FIRST_WARNING_SECONDS = 5.0  # without a reply from the store
WARNING_INTERVAL_SECONDS = 30.0
RETRY_SECONDS = 1.0
_OUTAGES = CommandTimeout, NoQuorum, NoSuchGroup, Overloaded, SessionExpired
_REQUIRED_COMMANDS = frozenset({"commit", "put_if", "version"})


class Outage:
    """Warns while the store does not answer."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._next_warning_at = 0.0

    def report(self, error: Exception) -> None:
        """Warn if it is time to, and pause unless the error is itself the end of a wait."""
        if time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + WARNING_INTERVAL_SECONDS
            text = "a durable actor's calls are waiting for its store (check `rayraft status %s`): %s"
            log.warning(text, self._store, error.__cause__ or error)
        time.sleep(RETRY_SECONDS if not isinstance(error, CommandTimeout) else 0.0)


class Connection:
    def __init__(self, handle: Handle) -> None:
        if not group_of(handle).commands >= _REQUIRED_COMMANDS:
            raise BadConfiguration(
                f"the store {handle.name!r} of a durable actor must be a KeyValue or DiskKeyValue. Start one with "
                "rayraft.start(rayraft.KeyValue, name=..., data_dir=...), and pass its name as store="
            )
        self.name = handle.name
        self.is_down = False
        self._impatient = handle.options(timeout=FIRST_WARNING_SECONDS)
        self._patient = handle.options(timeout=math.inf)

    def call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call the store, however long that takes. The call may take effect twice."""
        try:
            return getattr(self._impatient, method)(*args, **kwargs)  # a plain blocking call is fastest
        except _OUTAGES as error:
            reason: Exception = error
        outage = Outage(self.name)
        pending = None
        while not isinstance(reason.__cause__ or reason, WrongGroup):
            self.is_down = True
            try:
                outage.report(reason)
                if pending is None or pending.done():
                    pending = getattr(self._patient, method).remote(*args, **kwargs)
                return pending.result(timeout=FIRST_WARNING_SECONDS)
            except _OUTAGES as error:
                reason = error
            finally:
                self.is_down = False
        raise StaleFence(
            f"the store {self.name!r} was destroyed, or replaced by another group with that name. To load the state "
            "from the new one, restart the actor with ray.kill(actor, no_restart=False)"
        )

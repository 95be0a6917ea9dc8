"""The base class of coordination primitives, and validation of their common arguments."""

from typing import Any, ClassVar

from rayraft.client.handle import Handle, key_of, provider_of, timeout_of
from rayraft.client.waiting import LazyCall, Timeouts, WaitGenerator
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.errors import BadCall
from rayraft.util.parameters import DELAY, LEASE_TTL, WAIT_LIMIT, Duration


class Primitive:
    """A named primitive whose state lives in a `rayraft.Coordinator`. You can pass it to Ray tasks and actors."""

    kind: ClassVar[str]

    def __init__(self, coordinator: Handle, name: str) -> None:
        if not isinstance(name, str) or not name:
            raise BadCall(f"the name of a {self.kind} must be a non-empty string, not {name!r}")
        if isinstance(coordinator, Handle) and key_of(coordinator) is not None:
            raise BadCall(
                f"a {type(self).__name__} sends several commands, but an idempotency_key identifies only one. Pass a "
                "handle without that option. A run's name and a job's id already make it safe to submit them again"
            )
        self._coordinator = coordinator
        self.name = name
        self._place = f"{self.kind}/{name}"

    def _flushed_handle(self) -> WaitGenerator[Handle]:
        """Wait until this process's posted commands are applied, and return the handle to use for reads."""
        group = check_coordinator(self._coordinator)
        limits = Timeouts(None, timeout_of(group))
        if (mailbox := provider_of(group).mailbox) is not None and (yield from mailbox.flush(group)):
            group = group.options(timeout=limits.reply_seconds_left)
        return group

    def _summary(self) -> WaitGenerator[dict[str, Any]]:
        group = yield from self._flushed_handle()
        summary: dict[str, Any] | None = yield LazyCall(group.look, self._place)
        return summary or {}

    def __repr__(self) -> str:
        group = getattr(self._coordinator, "name", self._coordinator)  # it is validated only at the first call
        return f"<rayraft {type(self).__name__} {self.name!r} of {group!r}>"


def check_timeout(timeout: Duration | None) -> float | None:
    """Validate and normalize a timeout. As in `threading`, -1 also means no limit."""
    seconds = -1 if timeout is None else WAIT_LIMIT.check("timeout", timeout)
    return None if seconds == -1 else max(0.0, seconds)


def check_ttl(ttl: Duration | None) -> float | None:
    return None if ttl is None else LEASE_TTL.check("ttl", ttl)


def check_delay(delay: float) -> None:
    DELAY.check("delay", delay)

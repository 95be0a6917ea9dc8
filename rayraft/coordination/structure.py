"""What all structures have in common: a name, and the handle of the coordinator that keeps them."""

from __future__ import annotations

from typing import Any, ClassVar

from rayraft.client.handle import Handle
from rayraft.client.waiting import Calling, Limits, Steps
from rayraft.errors import BadCall, BadConfiguration


class Structure:
    """Something that a `rayraft.Coordinator` keeps under a name. You can pass it to Ray tasks and actors."""

    kind: ClassVar[str]

    def __init__(self, coordinator: Handle, name: str) -> None:
        if not isinstance(name, str) or not name:
            raise BadCall(f"the name of a {self.kind} is a text that is not empty, not {name!r}")
        self._coordinator = coordinator
        self.name = name
        self._place = f"{self.kind}/{name}"

    def _settled(self) -> Steps[Handle]:
        """Return the handle to read with when all that this process has told the group is done."""
        group, limits = self._coordinator, Limits(None, self._coordinator._timeout_s)
        if (mailbox := group._access.mailbox) is not None and (yield from mailbox.settled(group)):
            group = group.options(timeout_s=limits.seconds_to_answer)
        return group

    def _summary(self) -> Steps[dict[str, Any]]:
        group = yield from self._settled()
        found: dict[str, Any] | None = yield Calling(group.look, self._place)
        return found or {}

    def __repr__(self) -> str:
        return f"<rayraft {type(self).__name__} {self.name!r} of {self._coordinator.name!r}>"


def earlier(coordinator: Handle, what: str) -> BadConfiguration:
    """Return the error for something that the group's version of the coordinator does not have."""
    name = coordinator.name
    return BadConfiguration(
        f"the group {name!r} runs an earlier version of rayraft.Coordinator, without {what}: call "
        f"handle.cluster.upgrade(rayraft.Coordinator), and rayraft.connect({name!r}) for a new handle"
    )


def seconds(timeout: float | None) -> float | None:
    """Return a timeout as `threading` takes it, where -1 also means no limit."""
    if timeout is not None and (
        isinstance(timeout, bool) or not isinstance(timeout, (int, float)) or timeout != timeout
    ):
        raise BadCall(f"timeout is a number of seconds, or None for no limit, not {timeout!r}")
    return None if timeout is None or timeout == -1 else max(0.0, timeout)


def check_ttl(ttl: float | None) -> float | None:
    if ttl is not None and not (isinstance(ttl, (int, float)) and 0 < ttl < 1e9):
        raise BadCall(f"ttl is a number of seconds above 0, or None for no limit, not {ttl!r}")
    return ttl


def check_delay(delay: float) -> None:
    if isinstance(delay, bool) or not isinstance(delay, (int, float)) or not 0 <= delay < 1e9:
        raise BadCall(f"delay is a number of seconds from 0 on, not {delay!r}")

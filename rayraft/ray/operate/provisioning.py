"""Requests the machines that an operation needs from the autoscaler, and waits for them."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import ray

from rayraft.errors import NotEnoughMachines
from rayraft.ray.autoscaler import MachineRequest
from rayraft.ray.operate.deadlines import seconds_left
from rayraft.ray.operate.notices import announce
from rayraft.ray.placement import Machine, Place, Placement, free_machines, label_selector

log = logging.getLogger("rayraft")
POLL_SECONDS = 0.5
RECHECK_SECONDS = 10.0  # recheck even if no machine joined or left, because a volume may be mounted late
STRAGGLER_SECONDS = 30.0  # extra wait for the remaining machines once enough are up
RESERVE_SECONDS = 15.0  # time reserved for the operation itself, at most a third of what is left
REMIND_SECONDS = 30.0


class Shortfall(NamedTuple):
    """The machines that an operation is missing."""

    needed: int = 0  # additional machines required to proceed
    wanted: int = 0  # additional machines that the operation would use
    expected: str = ""  # path of the group's data on those machines, which may join without an autoscaler
    homes: Collection[Place] = ()  # machines that hosted nodes and are now down

    @classmethod
    def for_new_nodes(
        cls, count: int, machines: Iterable[Machine], rules: Placement, homes: Iterable[Place] = ()
    ) -> Shortfall:
        """Return the shortfall for ``count`` new nodes, given existing nodes at ``homes``. The head is a last
        resort.
        """
        free = free_machines(machines, rules, homes)
        if rules.allow_colocated and free:
            return cls()
        wanted = max(0, count - sum(not machine.is_head for machine in free))
        return cls(min(1, count) if rules.allow_colocated else max(0, count - len(free)), wanted)

    def selectors(self, rules: Placement) -> list[dict[str, str]]:
        """Return a label selector for each wanted machine. A machine identified by a label is requested by name."""
        named = [{home.key: home.value} for home in self.homes if home.key][: self.wanted]
        return [*named, *[label_selector(rules, ())] * (self.wanted - len(named))]


def wait_for_machines(
    name: str,
    rules: Placement,
    check: Callable[[], Shortfall],
    on_progress: Callable[[str], None] | None = None,
    hold: MachineRequest | None = None,
) -> None:
    """Wait until ``check`` reports no shortfall or waiting is pointless. The caller reports any missing machines.

    ``check`` is called again whenever machines join or leave. Once enough are up, stragglers get a grace period. The
    autoscaler request is withdrawn on return, unless the caller passes its own request as ``hold``.
    """
    seen, shortfall = _ray_nodes(), check()
    if not shortfall.needed:
        return
    now = time.monotonic()
    end = now + seconds_left() - min(RESERVE_SECONDS, seconds_left() / 3)
    checked, last_notice = now, (0, now)
    with MachineRequest() if hold is None else contextlib.nullcontext(hold) as request:
        if not request.submit(shortfall.selectors(rules)) and not shortfall.expected:
            return
        while shortfall.wanted and now < end:
            if shortfall.needed != last_notice[0] or now - last_notice[1] >= REMIND_SECONDS:
                last_notice = shortfall.needed, now
                (on_progress or _report_progress)(_waiting_message(name, shortfall, asked=bool(request.count)))
            time.sleep(POLL_SECONDS)
            now, nodes = time.monotonic(), _ray_nodes()
            if nodes != seen or now - checked >= RECHECK_SECONDS:
                seen, checked, shortfall = nodes, now, check()
                if not shortfall.needed:
                    end = min(end, time.monotonic() + STRAGGLER_SECONDS)
            coming = shortfall.wanted - request.rejected_count()
            if coming < max(1, shortfall.needed) and not (shortfall.expected and shortfall.needed):
                check()  # machines may have joined since the last check
                return


@contextlib.contextmanager
def explain_unusable_machines(places: Collection[Place]) -> Iterator[None]:
    """Extend a NotEnoughMachines error with the machines that were skipped because rayraft is not installed."""
    try:
        yield
    except NotEnoughMachines as error:
        if not places:
            raise
        names = ", ".join(sorted(map(str, places)))
        raise NotEnoughMachines(
            f"{error}. rayraft cannot be imported on {names}: install it there, or add it to the runtime_env"
        ) from None


def _ray_nodes() -> set[str]:
    return {node["NodeID"] for node in ray.nodes() if node["Alive"]}


def _waiting_message(name: str, shortfall: Shortfall, *, asked: bool) -> str:
    machines = f"{shortfall.wanted} more machine{'s' * (shortfall.wanted > 1)}"
    volume = f", with its data in {shortfall.expected}" if shortfall.expected else ""
    return (
        f"{name!r} is waiting for {machines}"
        + (" from the autoscaler" if asked else " to join the Ray cluster")
        + volume
    )


def _report_progress(text: str) -> None:
    log.info("%s", text)
    announce(text)

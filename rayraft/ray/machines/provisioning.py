"""Requests the machines that an operation needs from the autoscaler, and waits for them."""

import contextlib
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from rayraft.errors import NotEnoughMachines
from rayraft.ray.admin.deadlines import poll, seconds_left
from rayraft.ray.admin.notices import announce
from rayraft.ray.machines.autoscaler import MachineRequest, live_ray_node_ids
from rayraft.ray.machines.placement import (
    Machine,
    Place,
    Placement,
    capacity,
    eligible_machines,
    free_machines,
    label_selector,
)

log = logging.getLogger("rayraft")
POLL_SECONDS = 0.5
SHORTFALL_RECHECK_SECONDS = 10.0  # recheck even if no machine joined or left, because a volume may be mounted late
RELEASE_SECONDS = 5.0  # Ray reports the resources of an actor that has just ended as reserved for a moment
LATE_MACHINE_GRACE_SECONDS = 30.0  # extra wait for the remaining machines once enough are up
RESERVED_FOR_OPERATION_SECONDS = 15.0  # time reserved for the operation itself, at most a third of what is left
PROGRESS_MESSAGE_INTERVAL_SECONDS = 30.0


class MachineShortfall(NamedTuple):
    """The machines that an operation is missing."""

    required_count: int = 0  # additional machines required to proceed
    desired_count: int = 0  # additional machines that the operation would use
    expected_data_path: str = ""  # path of the group's data on those machines, which may join without an autoscaler
    down_machines: Collection[Place] = ()  # machines that hosted nodes and are now down
    awaits_resources: bool = False  # machines that are up could supply the resources, but have reserved them

    @classmethod
    def for_new_nodes(
        cls, count: int, machines: Iterable[Machine], rules: Placement, homes: Iterable[Place] = (), shards: int = 1
    ) -> MachineShortfall:
        """Return the shortfall for ``count`` new nodes in each shard, given existing nodes at ``homes``.

        The head is a last resort.
        """
        eligible = eligible_machines(machines, rules)
        free = free_machines(eligible, rules, homes)
        limit = count * shards if rules.allow_colocated else shards  # of the nodes on one machine
        lacking = count * shards - sum(min(limit, machine.room(rules)) for machine in free)
        if rules.actor_resources and lacking > 0:
            sizes = [capacity(machine.resources, rules.actor_resources) for machine in eligible]
            required = 1 if rules.allow_colocated else max(1, count - len(free))
            desired = max(required, math.ceil(lacking / min(limit, max(sizes, default=1))))
            return cls(required, desired, awaits_resources=sum(min(limit, size) for size in sizes) >= count * shards)
        if rules.allow_colocated and free:
            return cls()
        wanted = max(0, count - sum(not machine.is_head for machine in free))
        return cls(min(1, count) if rules.allow_colocated else max(0, count - len(free)), wanted)

    def selectors(self, rules: Placement) -> list[dict[str, str]]:
        """Return a label selector for each wanted machine. A machine identified by a label is requested by name."""
        named = [{home.key: home.value} for home in self.down_machines if home.key][: self.desired_count]
        return [*named, *[label_selector(rules, ())] * (self.desired_count - len(named))]


def wait_for_machines(
    name: str,
    rules: Placement,
    check: Callable[[], MachineShortfall],
    on_progress: Callable[[str], None] | None = None,
    hold: MachineRequest | None = None,
) -> None:
    """Wait until ``check`` reports no shortfall or waiting is pointless. The caller reports any missing machines.

    ``check`` is called again whenever machines join or leave. Once enough are up, stragglers get a grace period. The
    autoscaler request is withdrawn on return, unless the caller passes its own request as ``hold``.
    """
    seen, shortfall = live_ray_node_ids(), _check_after_release(check)
    if not shortfall.required_count:
        return
    now = time.monotonic()
    end = latest_end = now + seconds_left() - min(RESERVED_FOR_OPERATION_SECONDS, seconds_left() / 3)
    checked, last_notice, initial = now, (0, now), seen
    with MachineRequest() if hold is None else contextlib.nullcontext(hold) as request:
        if not request.submit(shortfall.selectors(rules), rules.actor_resources) and not shortfall.expected_data_path:
            return
        while shortfall.desired_count and now < end:
            if shortfall.required_count != last_notice[0] or now - last_notice[1] >= PROGRESS_MESSAGE_INTERVAL_SECONDS:
                last_notice = shortfall.required_count, now
                (on_progress or _report_progress)(_waiting_message(name, shortfall, asked=bool(request.count)))
            time.sleep(POLL_SECONDS)
            now, nodes = time.monotonic(), live_ray_node_ids()
            request.release_resources()
            if nodes != seen or shortfall.awaits_resources or now - checked >= SHORTFALL_RECHECK_SECONDS:
                seen, checked, shortfall = nodes, now, check()
                request.replenish(shortfall.selectors(rules))
                end = (
                    latest_end if shortfall.required_count else min(end, time.monotonic() + LATE_MACHINE_GRACE_SECONDS)
                )
            if shortfall.awaits_resources and nodes - initial:  # a placeholder may still hold those of a new machine
                continue
            coming = shortfall.desired_count - (rejected := request.rejected_count())
            if rejected:  # a machine that has arrived is no longer coming, even if it did not reduce the shortfall
                coming = min(coming, request.count - rejected - len(nodes - initial))
            if coming < max(1, shortfall.required_count) and not (
                shortfall.expected_data_path and shortfall.required_count
            ):
                check()  # machines may have joined since the last check
                return
    if rules.actor_resources:  # the request may have held them until now
        _check_after_release(check)


def _check_after_release(check: Callable[[], MachineShortfall]) -> MachineShortfall:
    for _ in poll(RELEASE_SECONDS, pause=POLL_SECONDS):
        if not (shortfall := check()).awaits_resources:
            break
    return shortfall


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


def _waiting_message(name: str, shortfall: MachineShortfall, *, asked: bool) -> str:
    machines = f"{shortfall.desired_count} more machine{'s' * (shortfall.desired_count > 1)}"
    volume = f", with its data in {shortfall.expected_data_path}" if shortfall.expected_data_path else ""
    return (
        f"{name!r} is waiting for {machines}"
        + (" from the autoscaler" if asked else " to join the Ray cluster")
        + volume
    )


def _report_progress(text: str) -> None:
    log.info("%s", text)
    announce(text)

"""Place every measured group alike, so that its leader is as far from the client whatever the group's size."""

from collections.abc import Sequence

import ray

from rayraft.client.handle import Handle
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT, Machine, Place, eligible_machines, plan


def usable_machines() -> list[Machine]:
    """Return no machine if Ray is not running yet, in which case `rayraft.start` starts it on this one."""
    if not ray.is_initialized():
        return []
    return eligible_machines(alive_machines(UNCONSTRAINED_PLACEMENT.label), UNCONSTRAINED_PLACEMENT)


def client_address() -> str:
    return str(ray.util.get_node_ip_address())


def machine_order(machines: Sequence[Machine], client: str) -> list[Machine]:
    """Return the machines in the order in which nodes fill them, with the one at the address ``client`` last.

    The others are in the order that `rayraft.start` prefers. The result is empty if there are no others.
    """
    others = {machine.place: machine for machine in machines if machine.address != client}
    if not others:
        return []
    # The order depends on the group's name, so all groups use the same one here.
    places = plan("bench", range(1, len(others) + 1), others.values(), UNCONSTRAINED_PLACEMENT, {})
    return [*map(others.__getitem__, places.values()), *(one for one in machines if one.address == client)]


def move_leader_to(handle: Handle, place: Place) -> None:
    """Make a node at ``place`` the leader."""
    places = handle.cluster.found.places
    if places[handle.cluster.leader()] != place:
        handle.cluster.transfer_leadership(min(node for node, own in places.items() if own == place))

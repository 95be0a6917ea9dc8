"""Choose a machine for each node. This module is pure and plans from the data that Ray reports.

A `Place` pins a node's actor to a machine, and the node moves only with its disk. Invariants:

1. A `Place` survives a machine restart. It is a user-assigned label, or else the machine's address. It is never a Ray
   node ID, which changes at every restart and would leave the actor pending forever.
2. Two nodes of a group share a machine only if `Placement.allow_colocated` is set.
3. A node whose disk is known is placed only on a machine that has that disk. If there is none, the node waits
   (`rayraft.ray.startup.plan`, `rayraft.ray.admin.relocation`).
4. A node is placed only on a machine that has the resources of its actor available.
"""

import hashlib
import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

import msgspec

from rayraft.errors import BadConfiguration, NotEnoughMachines
from rayraft.raft.types import NodeId
from rayraft.versions import between_versions, with_later_fields

MACHINE_LABEL = "rayraft.io/machine"  # ray start --labels rayraft.io/machine=NAME
MACHINE_NAME_PLACEHOLDER = "{machine}"  # placeholder for the machine's name in a data directory
NODE_ID_LABEL, NODE_GROUP_LABEL = "ray.io/node-id", "ray.io/node-group"
ZONE_LABEL = "ray.io/availability-zone"
MARKET_LABEL = "ray.io/market-type"
ACCELERATOR_LABEL = "ray.io/accelerator-type"
HEAD_RESOURCE = "node:__internal_head__"
RESOURCE_OF_OPTION = {"num_cpus": "CPU", "num_gpus": "GPU", "memory": "memory"}
_SELECTOR_PATTERN = re.compile(r"(!?)(?:in\((.*)\)|(.*))")
_LABEL_PATTERN = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?")  # a name or value that Ray accepts


@between_versions
class Place(msgspec.Struct, frozen=True):
    """A node's location: a label of its machine, or the machine's address if ``key`` is empty."""

    key: str
    value: str

    def options(self) -> dict[str, Any]:
        """Return Ray options that pin an actor or task to this location, outside the caller's placement group."""
        if self.key:
            return {"label_selector": {self.key: self.value}, "scheduling_strategy": "DEFAULT"}
        # Ray defines a resource for each address.
        return {"resources": {f"node:{self.value}": 0.001}, "scheduling_strategy": "DEFAULT"}

    def __str__(self) -> str:
        return self.value


UNKNOWN_LOCATION = Place("", "")


@with_later_fields("actor_resources", "actor_labels")
class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """Constraints on the machines that a group's nodes may run on."""

    # The label that names a machine. Machines without it are named by their address.
    label: str = MACHINE_LABEL
    # Use only machines with these labels. Values use Ray's selector syntax: "a", "!a", "in(a, b)", "!in(a, b)".
    where: dict[str, str] = {}
    # Use only these machines, in this order, each given by label, address or hostname. Empty means any machine.
    machines: tuple[str, ...] = ()
    # Whether nodes may share a machine. If False, losing a machine costs the group at most one vote.
    allow_colocated: bool = False
    # The Ray resources that each node reserves. `start` sets them from the actor options.
    actor_resources: dict[str, float] = {}
    # Like ``where``. `start` sets it to the ``label_selector`` of the actor options.
    actor_labels: dict[str, str] = {}


UNCONSTRAINED_PLACEMENT = Placement()
type PlacementLike = Placement | Mapping[str, str] | Sequence[str] | None


@dataclass(frozen=True, slots=True)
class Machine:
    """A live machine: one or more Ray nodes with the same location."""

    place: Place
    address: str
    host: str
    labels: Mapping[str, str]
    ray_nodes: tuple[str, ...]  # Ray node IDs, valid until the next restart
    drain_deadline: float | None = None  # its wall-clock drain deadline (inf if unknown), or None if it is not draining
    is_head: bool = False
    has_gpu: bool = False  # or another accelerator
    resources: Mapping[str, float] = field(default_factory=dict)
    available: Mapping[str, float] = field(default_factory=dict, compare=False)  # the resources that nothing reserves
    planned_nodes: int = 0  # how many nodes ``available`` does not reflect yet; negative if some are about to leave

    def room(self, rules: Placement) -> float:
        """Return for how many more nodes it has resources, which is infinite if they reserve none."""
        return capacity(self.available, rules.actor_resources) - self.planned_nodes

    @property
    def is_draining(self) -> bool:
        """Whether the machine is about to leave. Ray starts no task or actor on it."""
        return self.drain_deadline is not None

    @property
    def zone(self) -> str:
        return self.labels.get(ZONE_LABEL, "")

    @property
    def placement_cost(self) -> tuple[bool, bool, bool]:
        """A sort key for placement, lowest first. A node keeps its machine from being scaled down."""
        return self.has_gpu, self.labels.get(MARKET_LABEL, "").lower() in ("spot", "preemptible"), self.is_head

    @property
    def name(self) -> str:
        return self.place.value

    @property
    def names(self) -> set[str]:
        """All names by which a user may refer to this machine."""
        return {self.name, self.address, self.host}

    def is_at(self, place: Place) -> bool:
        """Return whether nodes bound to ``place`` run on this machine."""
        return self.labels.get(place.key) == place.value if place.key else self.address == place.value


def capacity(resources: Mapping[str, float], needs: Mapping[str, float]) -> float:
    """Return how many actors with these ``needs`` fit into ``resources``."""

    def count(name: str) -> int:
        amount, need = round(resources.get(name, 0) * 10_000), max(1, int(needs[name] * 10_000))  # Ray's precision
        if name == "GPU" and needs[name] < 1:  # a fraction cannot span two devices
            return amount // 10_000 * (10_000 // need) + amount % 10_000 // need
        return amount // need

    return min(map(count, needs), default=math.inf)


def with_planned_nodes(machines: Iterable[Machine], homes: Collection[Place], each: int = 1) -> list[Machine]:
    """Return ``machines`` as they will be once nodes have started at ``homes``, or with ``each=-1``, have left them."""
    return [
        replace(machine, planned_nodes=machine.planned_nodes + each * sum(map(machine.is_at, homes)))
        for machine in machines
    ]


def placement_of(given: PlacementLike, *, allow_colocated: bool = False) -> Placement:
    """Convert the user's ``placement=``: a label selector, a list of machines, or both as a `Placement`."""
    if isinstance(given, Placement):
        return msgspec.structs.replace(given, allow_colocated=given.allow_colocated or allow_colocated)
    if given is None:
        return Placement(allow_colocated=allow_colocated)
    if isinstance(given, Mapping):
        if not all(isinstance(item, str) for pair in given.items() for item in pair):
            raise BadConfiguration(
                f"placement must map label names to Ray label selectors, both strings, not {given!r}. For example: "
                'placement={"disk": "ssd"}'
            )
        return Placement(where=dict(given), allow_colocated=allow_colocated)
    if isinstance(given, str) or not isinstance(given, Iterable) or not all(isinstance(name, str) for name in given):
        raise BadConfiguration(
            "placement must be a label selector or a list of machine labels, addresses or hostnames, not "
            f'{given!r}. For example: placement={{"disk": "ssd"}} or placement=["m1", "m2", "m3"]'
        )
    return Placement(machines=tuple(dict.fromkeys(given)), allow_colocated=allow_colocated)


# --- available machines -----------------------------------------------------------------------------------------------


def machines_of(
    ray_nodes: Iterable[Mapping[str, Any]],
    label: str,
    leaving: Mapping[str, float] = MappingProxyType({}),
    available: Mapping[str, Mapping[str, float]] = MappingProxyType({}),
) -> list[Machine]:
    """Return the machines whose Ray nodes (`ray.nodes()`) are alive, sorted by name.

    ``leaving`` maps the draining Ray nodes to their deadlines. A Ray node that is not in ``available`` counts as idle.
    Raises BadConfiguration if two hosts have the same name, because a node bound to it could start on the wrong disk.
    """
    machines: dict[Place, Machine] = {}
    for node in ray_nodes:
        if not node["Alive"]:
            continue
        address, host, labels = node["NodeManagerAddress"], node["NodeManagerHostname"], node.get("Labels") or {}
        place = Place(label, labels[label]) if label in labels else Place("", address)
        known = machines.get(place)
        if known is not None and known.address != address and known.host != host:
            raise BadConfiguration(
                f"two machines have the label {label}={place.value}: {known.host} ({known.address}) and {host} "
                f"({address}). A node bound to it could start on the wrong machine's disk. Give each machine its own "
                "label"
            )
        ids = (*(known.ray_nodes if known is not None else ()), node["NodeID"])
        drain_deadline = max(leaving[each] for each in ids) if leaving.keys() >= set(ids) else None
        resources = node.get("Resources") or {}
        is_head = HEAD_RESOURCE in resources or (known is not None and known.is_head)
        has_gpu = bool(resources.get("GPU")) or ACCELERATOR_LABEL in labels or (known is not None and known.has_gpu)
        total, unreserved = Counter(resources), Counter(available.get(node["NodeID"], resources))
        if known is not None:
            total.update(known.resources)
            unreserved.update(known.available)
        machines[place] = Machine(
            place, address, host, labels, ids, drain_deadline, is_head, has_gpu, total, unreserved
        )
    return sorted(machines.values(), key=lambda machine: machine.name)


def eligible_machines(machines: Iterable[Machine], rules: Placement) -> list[Machine]:
    """Return the ``machines`` that the placement allows, in the order that it lists them.

    Draining machines are excluded, because Ray would not start a node on them.
    """
    selectors = [*rules.where.items(), *rules.actor_labels.items()]
    fitting = [
        machine
        for machine in machines
        if not machine.is_draining
        and all(_selector_matches(selector, machine.labels.get(key)) for key, selector in selectors)
        and capacity(machine.resources, rules.actor_resources)
    ]
    if not rules.machines:
        return fitting
    fitting.sort(key=lambda machine: machine.name)
    named = {machine.place: machine for name in rules.machines for machine in fitting if name in machine.names}
    return list(named.values())


def free_machines(machines: Iterable[Machine], rules: Placement, homes: Iterable[Place]) -> list[Machine]:
    """Return the eligible machines that can take another node, given existing nodes at ``homes``."""
    homes = [] if rules.allow_colocated else list(homes)
    eligible = eligible_machines(machines, rules)
    return [machine for machine in eligible if machine.room(rules) > 0 and not any(map(machine.is_at, homes))]


def preferred_machines(machines: Iterable[Machine], rules: Placement, size: int) -> list[Machine]:
    """Return the eligible machines that an object's shards should share, if each shard has ``size`` nodes.

    A costlier machine is included only if there are too few others, or if it is the cheapest in a required zone.
    """
    candidates = eligible_machines(machines, rules)
    if rules.machines or len(candidates) <= size:
        return candidates
    limit = sorted(machine.placement_cost for machine in candidates)[size - 1]
    limits = {machine.zone: limit for machine in candidates if machine.placement_cost <= limit}
    for machine in sorted(candidates, key=lambda machine: machine.placement_cost):
        if machine.zone and len(limits.keys() - {""}) < size:
            limits.setdefault(machine.zone, machine.placement_cost)
    return [machine for machine in candidates if machine.placement_cost <= limits.get(machine.zone, limit)]


def label_selector(rules: Placement, machines: Iterable[Machine]) -> dict[str, str]:
    """Return as much of ``rules`` as Ray's label selectors can express. Addresses and hostnames are not labels."""
    terms = {key: _parse_selector(selector) for key, selector in (rules.where | rules.actor_labels).items()}
    named = [machine for machine in machines if not machine.names.isdisjoint(rules.machines)]
    if rules.machines and all(machine.place.key and machine.name in rules.machines for machine in named):
        terms[rules.label] = False, set(rules.machines)
    return {
        key: f"{'!' * negated}in({','.join(sorted(values))})"
        for key, (negated, values) in terms.items()
        if all(_LABEL_PATTERN.fullmatch(text) for text in (key.rpartition("/")[2], *values))
    }


def _selector_matches(selector: str, value: str | None) -> bool:
    negated, values = _parse_selector(selector)
    return (value in values) is not negated


def _parse_selector(selector: str) -> tuple[bool, set[str]]:
    """Return whether a selector is negated, and its values."""
    parts = _SELECTOR_PATTERN.fullmatch(selector)
    assert parts is not None  # the pattern matches any string
    negated, several, single = parts.groups()
    return bool(negated), {item.strip() for item in several.split(",")} if several is not None else {single}


# --- assigning nodes to machines --------------------------------------------------------------------------------------


def plan(
    group: str,
    nodes: Sequence[NodeId],
    machines: Iterable[Machine],
    rules: Placement,
    homes: Mapping[NodeId, Place],
    others: Iterable[Machine] = (),
) -> dict[NodeId, Place]:
    """Choose locations for new ``nodes``, given existing nodes at ``homes``. Raises NotEnoughMachines.

    Nodes are spread over machines, then over zones, and then prefer the lowest `Machine.placement_cost`. An explicit
    list of machines is used in order. Each group starts at a different machine, so groups do not crowd the first few.
    Each shard continues where the previous shard left off, so node counts per machine differ by at most one. ``others``
    lists machines that cannot be chosen but provide the zones of ``homes``.
    """
    machines = list(machines)
    candidates = eligible_machines(machines, rules)
    number = group.partition("#")[2]
    if number and candidates:
        pool = preferred_machines(machines, rules, len(nodes) + len(homes))
        first = int(number) * len(nodes) % len(pool)
        candidates = [*pool[first:], *pool[:first], *(machine for machine in candidates if machine not in pool)]
    else:
        pool = []
        if not rules.machines:
            candidates.sort(key=lambda machine: hashlib.blake2b(f"{group}\n{machine.name}".encode()).digest())
    load = {machine.place: sum(machine.is_at(home) for home in homes.values()) for machine in candidates}
    zones = Counter(zones_of(homes, [*machines, *others]).values())

    def rank(machine: Machine) -> tuple[Any, ...]:
        if rules.machines:
            return (load[machine.place],)
        # A machine in an unknown zone may be in the most crowded one.
        crowd = zones[machine.zone] if machine.zone else max(zones.values(), default=0)
        return load[machine.place], crowd, () if machine in pool else machine.placement_cost

    placed: dict[NodeId, Place] = {}
    room = {machine.place: machine.room(rules) for machine in candidates}
    for node in nodes:
        free = [each for each in candidates if room[each.place] > 0 and (rules.allow_colocated or not load[each.place])]
        if not free:
            raise _not_enough_machines_error(
                group, len(nodes) - len(placed) if homes else len(nodes), candidates, machines, rules, homes
            )
        best = min(free, key=rank)
        load[best.place] += 1
        room[best.place] -= 1
        zones[best.zone] += bool(best.zone)
        placed[node] = best.place
    return placed


def zones_of(homes: Mapping[NodeId, Place], machines: Iterable[Machine]) -> dict[NodeId, str]:
    """Return the zone of each node whose zone is known."""
    zoned = [machine for machine in machines if machine.zone]
    return {node: machine.zone for node, home in homes.items() for machine in zoned if machine.is_at(home)}


def majority_zone(voters: Collection[NodeId], zones: Mapping[NodeId, str]) -> str:
    """Return the zone whose loss would break the quorum. Return "" if there is none, or only one voter."""
    counts = Counter(zones[node] for node in voters if node in zones)
    return next((zone for zone, count in counts.items() if 2 * count >= len(voters) > 1), "")


def choose_leaders(places: Mapping[int, Mapping[NodeId, Place]]) -> dict[int, NodeId]:
    """Choose a leader for each shard, balancing the number of leaders per machine."""
    led: Counter[Place] = Counter()
    leaders: dict[int, NodeId] = {}
    for group, homes in places.items():
        leaders[group] = min(homes, key=lambda node: (led[homes[node]], node))
        led[homes[leaders[group]]] += 1
    return leaders


def rebalancing_moves(
    places: Mapping[int, Mapping[NodeId, Place]],
    machines: Sequence[Place],
    zones: Mapping[Place, str] = MappingProxyType({}),
) -> Iterator[tuple[int, NodeId, Place]]:
    """Yield moves that balance ``machines`` until their node counts differ by at most one.

    A move is a (shard, node, target machine) tuple. No move colocates two nodes of a shard or worsens its spread over
    ``zones``. Nodes on unlisted machines move first.
    """

    def keeps_zones(nodes: Mapping[NodeId, Place], source: Place, target: Place) -> bool:
        others = Counter(zones[place] for place in nodes.values() if place in zones and place != source)
        return source not in zones or (target in zones and others[zones[target]] <= others[zones[source]])

    homes = {group: dict(nodes) for group, nodes in places.items()}
    load = Counter(dict.fromkeys(machines, 0))
    load.update(place for nodes in homes.values() for place in nodes.values())
    while True:
        pairs = [
            (source, target)
            for source in load
            for target in machines
            if load[source] and (source not in machines or load[source] - load[target] > 1)
        ]
        pairs.sort(key=lambda pair: (pair[0] in machines, load[pair[1]], -load[pair[0]]))
        moves = (
            (group, node, target)
            for source, target in pairs
            for group, nodes in sorted(homes.items())
            for node, place in sorted(nodes.items())
            if place == source and target not in nodes.values() and keeps_zones(nodes, source, target)
        )
        if (move := next(moves, None)) is None:
            return
        group, node, target = move
        load[homes[group][node]] -= 1
        load[target] += 1
        homes[group][node] = target
        yield move


def describe_missing_resources(machines: Iterable[Machine], rules: Placement) -> str:
    """Say what each node's actor needs, what ``machines`` have of that, and how to ask for less."""
    needs = [f"{name}={amount:g}" for name, amount in rules.actor_resources.items()]
    needs += [f"the label {key}={selector}" for key, selector in rules.actor_labels.items()]

    def supply(machine: Machine) -> str:
        parts = [
            f"{machine.available.get(name, 0):g} of {machine.resources.get(name, 0):g} {name} available"
            for name in rules.actor_resources
        ]
        parts += [f"{key}={machine.labels.get(key, '(unset)')}" for key in rules.actor_labels]
        parts += [f"nodes of other shards to fit: {machine.planned_nodes}"] if machine.planned_nodes > 0 else []
        return f"{machine.name}{' (draining)' * machine.is_draining} has {', '.join(parts)}"

    less: dict[str, Any] = {key: 0 for key, name in RESOURCE_OF_OPTION.items() if name in rules.actor_resources}
    for name in rules.actor_resources.keys() - RESOURCE_OF_OPTION.values():
        less["accelerator_type" if name.startswith("accelerator_type:") else "resources"] = None
    if rules.actor_labels:
        less["label_selector"] = None
    return (
        f"each node of each shard needs {', '.join(needs)}, and {'; '.join(map(supply, machines))}. Add such machines "
        f"(under an autoscaler, check its limits), or start the group with smaller amounts, down to "
        f"ray_actor_options={less}"
    )


def _not_enough_machines_error(
    group: str,
    needed: int,
    candidates: Sequence[Machine],
    up: Sequence[Machine],
    rules: Placement,
    homes: Mapping[NodeId, Place],
) -> NotEnoughMachines:
    fitting = " that placement allows" if rules.machines or rules.where else ""
    if rules.actor_resources or rules.actor_labels:
        sharing = "" if rules.allow_colocated else ", one per machine unless allow_colocated=True"
        return NotEnoughMachines(
            f"group {group!r} has too few machines{fitting} for its nodes{sharing}: "
            f"{describe_missing_resources(up, rules)}"
        )
    names = ", ".join(machine.name for machine in candidates) or "none"
    used = f", of which its existing nodes use {', '.join(sorted(map(str, set(homes.values()))))}" if homes else ""
    what = f"{needed} more" if homes else f"{needed}"
    if not candidates:
        there = ", ".join(f"{each.name}{' (draining)' * each.is_draining}" for each in up) or "none"
        return NotEnoughMachines(
            f"group {group!r} found no machine{fitting} (machines: {there}). Name machines by label, address or "
            "hostname. `ray status` shows which are up"
        )
    first = "shut the group down and " if homes else ""
    return NotEnoughMachines(
        f"group {group!r} needs {what} machine{'s' if needed > 1 else ''}, one per node, but this Ray cluster has "
        f"{len(candidates)}{fitting} ({names}){used}. Add machines with `ray start` (under an autoscaler, check its "
        f"max_workers limit instead), request fewer nodes, or {first}start it with allow_colocated=True to let nodes "
        "share a machine (losing that machine then costs several votes)"
    )

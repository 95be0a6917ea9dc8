"""The supervisor of a group: the actor that replaces nodes which are gone.

It looks at the group, decides (`supervision`) and takes one step, again and again. All it needs is in the group, on its
disks and in Ray, so Ray may start it again anywhere at any time. Two supervisors at once do no harm: a node takes the
place of another one only while that is still a member.
"""

from __future__ import annotations

import contextlib
import os
import random
import threading
import time
from collections import deque
from dataclasses import dataclass, field

import ray

from rayraft.errors import DamagedLog, DamagedSnapshot, LostDisk, NoQuorum, NoSuchGroup, NotEnoughMachines
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.cluster import Cluster
from rayraft.ray.draining import leaving
from rayraft.ray.flows import WorkerKeeper
from rayraft.ray.names import (
    Groups,
    find_nodes,
    find_supervisor,
    is_shard,
    list_groups,
    supervisor_name,
    whole_of,
)
from rayraft.ray.operate import members
from rayraft.ray.operate.actors import DETACHED, create_actor, creating, gather, renew_process, spec_like
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.operate.group import answered, newest_log, running, serving_leader
from rayraft.ray.placement import Place, plan
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.ray.spread.balancer import Balancer
from rayraft.ray.supervision import (
    Action,
    Decision,
    GroupView,
    Health,
    Member,
    Rules,
    Silence,
    Step,
    Stranger,
    Supervision,
    decide,
)
from rayraft.ray.survey import Disk, alive_machines, mark_removed, survey

POLL_SECONDS = 2.0  # between two looks
CALM_SECONDS, LONGEST_CALM = 10.0, 900.0  # between two looks while the hosts say that all is well, and in all
MANY_GROUPS = 32  # with more, looks are rarer, so that a supervisor takes no more than a tenth of a core
ANSWER_SECONDS = 5.0  # a node that takes longer to report counts as away
JOIN_SECONDS = 120.0
GONE_SECONDS = 180.0  # without finding the group, before a supervisor ends itself
HAND_OVER_SECONDS = 600.0  # a snapshot may have to be sent first
KEPT_STEPS = 100
_DAMAGE = (LostDisk, DamagedLog, DamagedSnapshot)


@dataclass(slots=True)
class Knowledge:
    """What a supervisor keeps from one look to the next; all of it can be found out again."""

    since: dict[NodeId, tuple[str, float]] = field(default_factory=dict)
    specs: dict[NodeId, NodeSpec] = field(default_factory=dict)
    configuration: Configuration | None = None
    machines: frozenset[Place] = frozenset()  # those that were up when the disks were last examined
    unmarked: dict[NodeId, Disk] = field(default_factory=dict)  # of nodes that were removed
    silent: dict[NodeId, Silence] = field(default_factory=dict)

    def seen(self, node: NodeId, condition: str, now: float) -> float:
        """Return since when ``node`` has been in this ``condition``."""
        if self.since.get(node, ("", 0.0))[0] != condition:
            self.since[node] = (condition, now)
        return self.since[node][1]

    def silence(self, node: NodeId, is_silent: bool, now: float) -> Silence | None:
        if not is_silent:
            self.silent.pop(node, None)
            return None
        return self.silent.setdefault(node, Silence(now))


class Listing:
    """The groups of the Ray cluster, for many supervisors: each asks for its own, and Ray's head answers with all."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._groups = Groups((), {})
        self._asked = 0.0
        self.machines: frozenset[str] = frozenset()  # that are up, and stay
        self.supervised = 1

    @property
    def pause(self) -> float:
        """How many seconds a supervisor waits between two looks: longer if there are many."""
        return POLL_SECONDS * max(1.0, self.supervised / MANY_GROUPS)

    def groups(self, newer_than_s: float = POLL_SECONDS / 2) -> Groups:
        with self._lock:
            if time.monotonic() - self._asked > newer_than_s:
                up = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
                self.machines = frozenset(up - leaving().keys())
                self._groups, self._asked = list_groups(), time.monotonic()
            return self._groups


class GroupSupervisor:
    """Supervises one group, in a thread of its own."""

    def __init__(self, group: str, rules: Rules, listing: Listing) -> None:
        self._group, self._rules, self._listing = group, rules, listing
        self._knowledge = Knowledge()
        self._looks = 0
        self._workers = WorkerKeeper(group)
        self._decision = Decision()
        self._calm_until = 0.0
        self._machines: frozenset[str] = frozenset()  # those that were up at the last look
        self._error: str | None = None
        self._steps: deque[str] = deque(maxlen=KEPT_STEPS)
        self._stopped = threading.Event()
        self.gone_since = float("inf")
        self._thread = threading.Thread(target=self._main, name="rayraft-supervisor", daemon=True)
        self._thread.start()

    def status(self) -> Supervision:
        decision = self._decision
        return Supervision(self._rules, self._looks, decision.notes, list(self._steps), self._error, decision.about)

    def stop(self) -> None:
        """Take no further step, and wait until the current one is finished."""
        self._stopped.set()
        self._thread.join()

    def _main(self) -> None:
        while not self._stopped.is_set():
            if self._is_calm():
                self._stopped.wait(CALM_SECONDS)
                continue
            try:
                groups = self._listing.groups()
                inspection = Inspection(Cluster(self._group, find_nodes(self._group, groups)), self._knowledge)
                if not self._stopped.is_set():
                    self._workers.reconcile(groups)
                self._decision = decide(inspection.view, self._rules, time.monotonic())
                if (step := self._decision.step) is not None and not self._stopped.is_set():
                    self._steps.append(f"{time.strftime('%H:%M:%S')} {step}")
                    inspection.carry_out(step)
                self._error = None
                self.gone_since = float("inf")
                if self._decision == Decision():  # not all groups at the same time again
                    self._calm_until = time.monotonic() + random.uniform(LONGEST_CALM / 2, LONGEST_CALM)
                    self._machines = self._listing.machines
            except NoSuchGroup as error:  # the group is being shut down, or all its actors are gone
                self._error = str(error)
                self.gone_since = min(self.gone_since, time.monotonic())
            except Exception as error:  # Ray's head is away, or a machine failed in the middle of a step: look again
                self._error = f"{type(error).__name__}: {error}"
            self._looks += 1
            self._stopped.wait(self._listing.pause)

    def _is_calm(self) -> bool:
        """Return whether nobody need ask the nodes: all was well lately, and still is as far as their hosts know."""
        if time.monotonic() >= self._calm_until:
            return False
        with contextlib.suppress(Exception):  # Ray's head is away
            groups = self._listing.groups(CALM_SECONDS / 2)
            if groups.is_well(self._group) and self._listing.machines == self._machines:
                return True
        self._calm_until = 0.0
        return False


class Supervisor:
    """The actor: it supervises one group, or all groups of an object that is spread over several.

    1. A group is supervised from when it is found, or `follow` names it, until `stop` names it.
    """

    def __init__(self, name: str, rules: Rules) -> None:
        """``name`` is that of a group, or of a spread object with ``#`` at its end."""
        self._name, self._rules = name, rules
        self._supervised: dict[str, GroupSupervisor] = {}
        self._listing = Listing()
        self._released: set[str] = set()
        self._changing = threading.Lock()
        self._stopped = threading.Event()
        self._balancer = Balancer(name[:-1], rules) if name.endswith("#") else None
        if self._balancer is None:
            self.follow(name)
        self._thread = threading.Thread(target=self._main, name="rayraft-groups", daemon=True)
        self._thread.start()

    def status(self, group: str = "") -> Supervision:
        """Return what was done for a group, and what waits."""
        return self._supervised[group or self._name].status()

    def pid(self) -> int:
        return os.getpid()

    def follow(self, group: str) -> None:
        """Supervise a group, also one that `stop` has named before."""
        with self._changing:
            self._released.discard(group)
            self._watch(group)

    def _watch(self, group: str) -> None:
        """Supervise a group unless it was released. ``_changing`` is held, or it might be released just now."""
        if group not in self._supervised and group not in self._released and not self._stopped.is_set():
            self._supervised[group] = GroupSupervisor(group, self._rules, self._listing)
            self._listing.supervised = len(self._supervised)

    def stop(self, group: str = "") -> None:
        """Take no further step for a group, or for any from now on, and wait until the current ones are finished."""
        if not group:
            self._stopped.set()
            if self._balancer is not None:
                self._balancer.stop()
        with self._changing:
            named = [group] if group else list(self._supervised)
            self._released |= set(named)
            stopped = [self._supervised.pop(name) for name in named if name in self._supervised]
        for each in stopped:
            each.stop()

    def _main(self) -> None:
        while not self._stopped.is_set():
            if self._name.endswith("#"):
                with contextlib.suppress(Exception):  # Ray's head is away
                    found = [group for group in self._listing.groups(CALM_SECONDS / 2) if group.startswith(self._name)]
                    with self._changing:
                        for group in found:
                            self._watch(group)
            gone = [each.gone_since for each in list(self._supervised.values())]
            if gone and time.monotonic() - max(gone) >= GONE_SECONDS:
                self._end()
            self._stopped.wait(POLL_SECONDS)

    def _end(self) -> None:
        """End this actor, for there is nothing to supervise: a group that is started again gets a new supervisor."""
        with contextlib.suppress(Exception):  # tried again after the next look
            if (supervisor := find_supervisor(self._name)) is not None:
                ray.kill(supervisor, no_restart=True)


class Inspection:
    """One look at the group, and the steps that it may lead to."""

    def __init__(self, cluster: Cluster, knowledge: Knowledge) -> None:
        self._cluster, self._knowledge = cluster, knowledge
        self._reports = answered(cluster.reports(ANSWER_SECONDS))
        self._learn_specs()
        leader = serving_leader(self._reports)
        if leader is not None:
            knowledge.configuration = leader.configuration
        if knowledge.configuration is None:
            newest = newest_log(self._reports)
            if newest is None:
                raise NoQuorum(f"no node of {cluster.name!r} reports who its members are")
            knowledge.configuration = newest.configuration
        self.configuration = knowledge.configuration
        self._template = next(iter(knowledge.specs.values()))
        self._machines = alive_machines(self._template.placement.label)
        self._leader = leader.leader if leader is not None else NO_NODE
        self._places = members.places_of(self._reports.values())
        self._find_unmarked_disks()
        self.view = self._view(time.monotonic())
        if leader is not None and any(set(self._places) - set(r.places) for r in self._reports.values() if r.replica):
            members.publish_places(cluster, {})

    def _learn_specs(self) -> None:
        """Ask each node once what it was started with."""
        specs = self._knowledge.specs
        unknown = [node for node in self._reports if node not in specs]
        found = gather({node: self._cluster.actor(node).spec.remote() for node in unknown}, ANSWER_SECONDS)
        specs |= {node: spec for node, spec in found.items() if isinstance(spec, NodeSpec)}
        if not specs:
            raise NoQuorum(f"no node of {self._cluster.name!r} answers")

    def _find_unmarked_disks(self) -> None:
        """Find the disks of removed nodes that are not marked as such, whenever a machine has come up."""
        up = frozenset(machine.place for machine in self._machines)
        identity = next((report.identity for report in self._reports.values() if report.identity is not None), None)
        if not up <= self._knowledge.machines and identity is not None:
            self._knowledge.unmarked = {
                disk.node: disk
                for disk in survey(self._template.data_dir, self._machines, 30.0).disks
                if disk.identity is not None
                and disk.identity.cluster_id == identity.cluster_id
                and not disk.identity.removed
                and not self.configuration.has_member(disk.node)
                and disk.node <= self.configuration.highest_id
            }
        self._knowledge.machines = up

    # --- the view -----------------------------------------------------------------------------------------------------

    def _view(self, now: float) -> GroupView:
        nodes = self.configuration.members()
        return GroupView(
            members=tuple(self._member(node, now) for node in nodes),
            strangers=tuple(self._stranger(node, now) for node in self._cluster.nodes if node not in nodes),
            unmarked=self._knowledge.unmarked.keys() - {*nodes, *self._cluster.nodes},
            led=self._leader != NO_NODE,
            changing=self.configuration.is_joint,
            stuck=any(status.stuck for status in running(self._reports).values()),
        )

    def _member(self, node: NodeId, now: float) -> Member:
        spec = self._knowledge.specs.get(node)
        home = self._home(node)
        machine = next((each for each in self._machines if home is not None and each.is_at(home)), None)
        leaves = machine is not None and machine.leaves is not None
        health = self._health(node)
        if health is Health.WELL and leaves:
            health = Health.LEAVING
        machine_up = machine is not None and not leaves  # nothing can be started there
        return Member(
            node=node,
            votes=node in self.configuration.voters,
            health=health,
            since=self._knowledge.seen(node, health.value, now),
            machine_up=machine_up,
            room=self._has_room(node),
            replaces=spec.replaces if spec is not None else NO_NODE,
            ordered=spec is not None and spec.ordered,
            silence=self._knowledge.silence(node, self._is_silent(node), now),
            leads=node == self._leader,
            may_lead=node not in self.configuration.witnesses,
            trouble="is on a machine that is taken away" if leaves else self._trouble(node, health, machine_up),
        )

    def _trouble(self, node: NodeId, health: Health, machine_up: bool) -> str:
        if health is Health.DAMAGED:
            return "has lost its disk, or part of it"
        if not machine_up:
            return "is on a machine that is down"
        return "does not answer" if node not in self._reports else "cannot serve"

    def _is_silent(self, node: NodeId) -> bool:
        """Return whether the node has an actor, but answers neither the supervisor nor any other node.

        Where another node hears it, only the supervisor may be cut off from it.
        """
        heard = any(node == other.leader or node in other.answering for other in running(self._reports).values())
        return node in self._cluster.nodes and node not in self._reports and not heard

    def _home(self, node: NodeId) -> Place | None:
        spec = self._knowledge.specs.get(node)
        return self._places.get(node) or (spec.home if spec is not None else None)

    def _health(self, node: NodeId) -> Health:
        report = self._reports.get(node)
        if report is None:
            return Health.AWAY if node in self._cluster.nodes else Health.GONE
        if report.state is NodeState.BLANK or isinstance(report.error, _DAMAGE):
            return Health.DAMAGED
        return Health.WELL if report.replica is not None else Health.AWAY

    def _stranger(self, node: NodeId, now: float) -> Stranger:
        spec = self._knowledge.specs.get(node)
        return Stranger(
            node=node,
            was_member=node <= self.configuration.highest_id,
            since=self._knowledge.seen(node, "stranger", now),
            replaces=spec.replaces if spec is not None else NO_NODE,
        )

    def _avoided(self, node: NodeId) -> Place | None:
        """Return where a new node for ``node`` cannot live: on a silent machine, which may be away unnoticed."""
        return None if self._health(node) is Health.DAMAGED else self._home(node)

    def _has_room(self, node: NodeId) -> bool:
        others = {member: home for member in self.configuration.members() if (home := self._home(member))}
        others.pop(node, None)
        avoided = self._avoided(node)
        machines = [machine for machine in self._machines if avoided is None or not machine.is_at(avoided)]
        try:
            plan(self._cluster.name, [0], machines, self._template.placement, others)
        except NotEnoughMachines:
            return False
        return True

    # --- the steps ----------------------------------------------------------------------------------------------------

    def carry_out(self, step: Step) -> None:
        """Take the step. One that fails is decided anew at the next look."""
        cluster, node = self._cluster, step.node
        match step.action:
            case Action.REVIVE:
                self._revive(node)
            case Action.RESTART:
                self._knowledge.silent[node] = Silence(time.monotonic(), self._knowledge.silent[node].ended + 1)
                renew_process(cluster.actor(node))
            case Action.TRANSFER:
                if self.configuration.preferred[:1] == (node,):  # it would get the lead back
                    cluster.prefer_leader(step.successor, timeout_s=ANSWER_SECONDS)
                cluster.transfer_leadership(step.successor, timeout_s=JOIN_SECONDS)
            case Action.BEGIN:
                new = members.NewNode(replaces=node, avoid=self._avoided(node))
                with deadline(JOIN_SECONDS):
                    members.begin_replacement(cluster, new)
            case Action.FINISH:
                with deadline(HAND_OVER_SECONDS):
                    members.finish_replacement(cluster, node, step.successor)
            case Action.WITHDRAW:
                members.remove(cluster, node, JOIN_SECONDS)
            case Action.DISMISS:
                members.retire(cluster, node, ask=node in self._reports)
            case Action.MARK_DISK:
                disk = self._knowledge.unmarked.pop(node)
                if disk.identity is not None:
                    mark_removed(disk.place, disk.directory, node, disk.identity.cluster_id, 30.0)

    def _revive(self, node: NodeId) -> None:
        spec = self._knowledge.specs.get(node)
        if spec is None:
            home = self._home(node)
            if home is None:
                raise NoQuorum(f"no node knows the machine of node {node}")
            spec = spec_like(self._template, node, home)
        with contextlib.suppress(ValueError):  # somebody else was faster
            self._cluster.admit(node, create_actor(spec))


# --- its life ---------------------------------------------------------------------------------------------------------


def ensure_supervisor(group: str, rules: Rules) -> None:
    """Create the group's supervisor unless it has one. Ray keeps it running, on any machine.

    All groups of a spread object have the same one.
    """
    spread, actor = is_shard(group), ray.remote(num_cpus=0)(Supervisor)
    options = actor.options(name=supervisor_name(group), get_if_exists=True, max_concurrency=4, **DETACHED)
    with creating:
        supervisor = options.remote(f"{whole_of(group)}#" if spread else group, rules)
    if spread:
        supervisor.follow.remote(group)

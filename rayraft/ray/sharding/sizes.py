"""Give a shard as many voters and witnesses as the first shard has, so that no key moves to fewer disks."""

from __future__ import annotations

from typing import NamedTuple

from rayraft.errors import MembershipRefused, NotEnoughMachines
from rayraft.raft.types import Configuration
from rayraft.ray.admin import membership
from rayraft.ray.admin.deadlines import deadline_expired, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.reports import running_replicas

LEADER_TIMEOUT_SECONDS = 60.0


class GroupSize(NamedTuple):
    replicas: int  # the voters that store data
    witnesses: int

    @classmethod
    def of(cls, configuration: Configuration) -> GroupSize:
        witnesses = {*configuration.voters} & {*configuration.witnesses}
        return cls(len(configuration.voters) - len(witnesses), len(witnesses))

    @property
    def voters(self) -> int:
        return self.replicas + self.witnesses

    def for_bootstrap(self) -> GroupSize:
        """Return the largest size up to this one that a new group can have: its number of voters must be odd."""
        if self.voters % 2:
            return self
        return GroupSize(self.replicas, self.witnesses - 1) if self.witnesses else GroupSize(self.replicas - 1, 0)


def match_first_shard(first: GroupActors, shard: GroupActors) -> None:
    """Give a shard that is about to join the size of the first, and replace its voters that are down."""
    running = running_replicas(shard.reports())
    for node in sorted({*_configuration(shard).voters} - running.keys()):
        membership.remove_member(shard, node)
    _resize(shard, GroupSize.of(_configuration(first)))


def grow_to_first_shard(first: GroupActors, shard: GroupActors) -> None:
    """Give a shard that has joined the size of the first, if it is smaller.

    A larger one is left alone, because a concurrent `scale` may have reached it before the first.
    """
    size, own = GroupSize.of(_configuration(first)), GroupSize.of(_configuration(shard))
    if own.replicas < size.replicas or own.voters < size.voters:
        _resize(shard, size)


def _resize(shard: GroupActors, size: GroupSize) -> None:
    """Change one member at a time. Raises MembershipRefused, NoQuorum or NotEnoughMachines."""
    while GroupSize.of(before := _configuration(shard)) != size:
        try:
            _change_one_member(shard, before, size)
        except (MembershipRefused, NotEnoughMachines):
            if deadline_expired() or _configuration(shard) == before:  # otherwise another reshard is doing the same
                raise


def _change_one_member(shard: GroupActors, configuration: Configuration, size: GroupSize) -> None:
    """Surplus nodes go first, to free their machines. Witnesses go first and come last, to remain a minority."""
    own = GroupSize.of(configuration)
    if own.witnesses > size.witnesses:
        membership.remove_member(shard, max(configuration.witnesses))
    elif own.replicas > size.replicas:
        membership.remove_member(shard, max({*configuration.voters} - {*configuration.witnesses}))
    elif own.replicas == size.replicas:
        membership.add_member(shard, membership.NewNode(), witness=True)
    elif ready := running_replicas(shard.reports()).keys() & configuration.learners:
        learners = [node for node in configuration.learners if node != min(ready)]
        membership.set_members(shard, [*configuration.voters, min(ready)], learners)
    else:
        membership.add_member(shard, membership.NewNode(), learner=True)


def _configuration(group: GroupActors) -> Configuration:
    group.look_again()
    return group.leader_report(seconds_left(LEADER_TIMEOUT_SECONDS))[1].configuration

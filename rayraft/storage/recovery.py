"""The last resort: recover a group that has lost a majority of its disks for good, from the disks that are left.

Raft cannot do this by itself, and must not: nobody can tell a lost majority from one that is only cut off. So an
operator who knows that the other disks never come back has to start it. The most advanced log among the survivors
becomes the truth, with the survivors as the only voters. What was acknowledged after the end of that log is lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from rayraft.errors import BadConfiguration, DirectoryInUse, StorageError
from rayraft.raft.log import RaftLog
from rayraft.raft.membership import encode_configuration
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.types import NO_NODE, Configuration, Entry, EntryKind, HardState, NodeId
from rayraft.storage.identity import Identity, new_cluster_id, read_identity, retire, rewrite_identity
from rayraft.storage.rocks import RocksLogStore


@dataclass(frozen=True, slots=True)
class Survivor:
    """The content of one disk that can be read."""

    node: NodeId
    directory: Path
    identity: Identity
    hard_state: HardState
    last_index: int
    last_term: int
    configuration: Configuration

    @property
    def stores_data(self) -> bool:
        """Whether its own log has it as a member with data. A node that has left or was about to join is none."""
        return self.configuration.has_member(self.node) and self.node not in self.configuration.witnesses


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The effect of `recover`, and what it may cost. ``unreadable`` says why other directories do not count."""

    survivors: Sequence[Survivor]
    unreadable: Mapping[Path, str]
    best: Survivor
    lost: Sequence[NodeId]  # voters without a readable disk

    @property
    def configuration(self) -> Configuration:
        """The survivors that are members as the only voters, with no more witnesses than nodes with data."""
        old, nodes = self.best.configuration, {survivor.node for survivor in self.survivors}
        members = nodes & set(old.members())
        with_data = members - set(old.witnesses)
        witnesses = tuple(sorted(members - with_data))[: len(with_data)]
        voters = tuple(sorted(with_data.union(witnesses)))
        highest = max(old.highest_id, *old.members(), *nodes)
        return Configuration(voters=voters, witnesses=witnesses, highest_id=highest)

    @property
    def left_out(self) -> Sequence[Survivor]:
        """The survivors that are no voters in this plan, although their disks can be read."""
        return [survivor for survivor in self.survivors if survivor.node not in self.configuration.voters]

    def explain(self) -> str:
        """Say what is kept and what may be lost, for a person to decide."""
        best, used = self.best, ", ".join(str(s.directory) for s in self.survivors if s not in self.left_out)
        left_out = [survivor.node for survivor in self.left_out]
        not_used = (
            f"NOT USED: nodes {left_out}. They are not members by that log, or there would be more witnesses than "
            "nodes with data.\n"
        )
        return (
            f"The log of node {best.node} is the most advanced one that is left. It ends at index {best.last_index} "
            f"(term {best.last_term}); its first {best.hard_state.commit} entries are known to be committed.\n"
            f"KEPT: every entry of that log, also those that were never acknowledged.\n"
            f"MAY BE LOST: acknowledged commands after index {best.last_index}, which only the lost nodes "
            f"{list(self.lost)} had. Nobody can know how many there were.\n"
            f"{not_used if left_out else ''}"
            f"The voters will be {list(self.configuration.voters)}; the lost nodes can never come back, even if their "
            "disks are found: their directories will be refused.\n"
            f"USED: {used}. Name every disk that is left in this one call. Reach the disks of other machines through a "
            "mount, or copy them here and back afterwards. Recovering disks one by one makes a separate group of each, "
            "and such groups can never be joined again."
        )


def plan_recovery(directories: Sequence[Path]) -> RecoveryPlan:
    """Read every disk that is left, and return what a recovery would do. Nothing is changed.

    The group must not be running. Raises BadConfiguration when there is nothing to recover from, or no need to. Raises
    DirectoryInUse while a node runs: its log may be the newest, and without it an older one would become the truth.
    """
    survivors, unreadable = _read_all(directories)
    data = [survivor for survivor in survivors if survivor.stores_data]
    if not data:
        reasons = "; ".join(f"{directory}: {reason}" for directory, reason in unreadable.items())
        raise BadConfiguration(
            f"none of these disks has readable data ({reasons or 'only witnesses were named'}), so there is nothing to "
            "recover from. Name the other disks, or restore a backup with `rayraft restore`"
        )
    _common_cluster(survivors)
    _refuse_twins(survivors)
    best = max(data, key=lambda survivor: (survivor.last_term, survivor.last_index, -survivor.node))
    return RecoveryPlan(survivors, unreadable, best, _lost_voters(best.configuration, survivors))


def _read_all(directories: Iterable[Path]) -> tuple[list[Survivor], dict[Path, str]]:
    """Return the disks that can be read, and why others cannot. Raise DirectoryInUse while a node runs."""
    survivors: list[Survivor] = []
    unreadable: dict[Path, str] = {}
    for directory in dict.fromkeys(path.resolve() for path in directories):  # named twice, it is still one vote
        try:
            with ExitStack() as held:
                survivor, _ = _open(directory, held)
            survivors.append(survivor)
        except DirectoryInUse:
            raise
        except StorageError as error:
            unreadable[directory] = str(error)
    return survivors, unreadable


def _lost_voters(configuration: Configuration, survivors: Sequence[Survivor]) -> Sequence[NodeId]:
    """Return the voters without a disk. Raise BadConfiguration if the others can elect a leader without them."""
    here = {survivor.node for survivor in survivors}
    voters = configuration.all_voters()
    lost = sorted(voters - here)
    if vote_result(configuration, {voter: voter in here for voter in voters}) is VoteResult.WON:
        raise BadConfiguration(
            f"{len(voters) - len(lost)} of {len(voters)} voters have their disks, so no recovery is needed. Start the "
            f"group as usual, and replace the nodes that have lost theirs ({lost}) with replace_node"
        )
    return lost


def recover(plan: RecoveryPlan) -> None:
    """Carry ``plan`` out. This may be repeated after an interruption.

    Raises DirectoryInUse when a node runs, and BadConfiguration when one has run since the plan was made; nothing is
    changed then. Also raises StorageError and DiskFailed.
    """
    with ExitStack() as held:
        stores = _hold(plan, held)
        old, new = _common_cluster(plan.survivors), new_cluster_id()  # the lost nodes' disks keep the old one
        left_out = plan.left_out
        # First, because a repeated recovery knows the others by their new identities, which do not name these.
        for directory in [*plan.unreadable, *(survivor.directory for survivor in left_out)]:
            with suppress(StorageError):  # then there is no node that could start again
                retire(directory)
        for survivor in plan.survivors:
            if survivor in left_out:
                continue
            changed = msgspec.structs.replace(
                survivor.identity, cluster_id=new, recovered_from=old, voters=plan.configuration.voters,
                witnesses=plan.configuration.witnesses,
            )  # fmt: skip
            rewrite_identity(survivor.directory, changed)
        # Last, because a log with only survivors as voters needs no recovery: so after an interruption all is repeated.
        term = max(survivor.hard_state.term for survivor in plan.survivors) + 1
        index = plan.best.last_index + 1
        entry = Entry(index, term, EntryKind.CONFIGURATION, encode_configuration(plan.configuration))
        store = stores[plan.best.node]
        store.write(HardState(term, NO_NODE, index), [entry])
        store.sync()


def _common_cluster(survivors: Sequence[Survivor]) -> str:
    """Return the cluster of all ``survivors``, or the one they were in before a recovery that was interrupted.

    Such a recovery has given some of them a new cluster already, each with all of them as its voters. A completed
    recovery of fewer disks has made another group. Raises BadConfiguration.
    """
    groups = {survivor.identity.group for survivor in survivors}
    clusters = {survivor.identity.cluster_id for survivor in survivors}
    if len(groups) == len(clusters) == 1:
        return clusters.pop()
    nodes = {survivor.node for survivor in survivors}
    for old in clusters if len(groups) == 1 else ():
        begun = [survivor.identity for survivor in survivors if survivor.identity.cluster_id != old]
        if all(identity.recovered_from == old and nodes <= set(identity.voters) for identity in begun):
            return old
    listed = "; ".join(
        f"{survivor.directory}: {survivor.identity.group!r}, cluster {survivor.identity.cluster_id}"
        for survivor in survivors
    )
    raise BadConfiguration(f"the directories belong to different groups: {listed}. Name only those of one group")


def _refuse_twins(survivors: Sequence[Survivor]) -> None:
    """Raise BadConfiguration if two directories are of one node.

    A copy of a disk is no second voter, and nothing says for sure which of the two the group used last.
    """
    by_node: dict[NodeId, list[Survivor]] = {}
    for survivor in survivors:
        by_node.setdefault(survivor.node, []).append(survivor)
    for node, twins in by_node.items():
        if len(twins) > 1:
            listed = "; ".join(
                f"{twin.directory} ends at index {twin.last_index} (term {twin.last_term})" for twin in twins
            )
            raise BadConfiguration(
                f"several directories belong to node {node}: {listed}. Name only the one that the group used last: the "
                "others are copies or leftovers"
            )


def _hold(plan: RecoveryPlan, held: ExitStack) -> dict[NodeId, RocksLogStore]:
    """Lock every disk, so that no node can start on it, and check that it is as it was when the plan was made."""
    stores: dict[NodeId, RocksLogStore] = {}
    for survivor in plan.survivors:
        found, stores[survivor.node] = _open(survivor.directory, held)
        if found != survivor:
            raise _changed(survivor.directory)
    readable, _ = _read_all(plan.unreadable)
    if readable:
        raise _changed(readable[0].directory)
    return stores


def _open(directory: Path, held: ExitStack) -> tuple[Survivor, RocksLogStore]:
    """Open the log of a node that took part, and lock it until ``held`` ends. Raises StorageError."""
    identity = read_identity(directory)
    if identity is None or not identity.sealed:
        raise StorageError(f"{directory} is empty, or its node never took part in a group")
    if identity.removed:
        raise StorageError(f"node {identity.node_id} was removed from its group")
    try:
        store = RocksLogStore(directory / "log", Configuration(), owner=identity.disk_id, create=False)
    except DirectoryInUse as error:
        raise DirectoryInUse(
            f"{directory} is in use: the group, or a part of it, is running. If it still answers, it needs no "
            "recovery: replace its lost nodes with replace_node. Otherwise end it with `rayraft shutdown`, on every "
            "Ray cluster where it runs, and try again"
        ) from error
    held.callback(store.close)
    last, members = store.last_index(), RaftLog(store).configurations.newest
    return Survivor(identity.node_id, directory, identity, store.hard_state(), last, store.term(last), members), store


def _changed(directory: Path) -> BadConfiguration:
    return BadConfiguration(f"{directory} has changed since the plan was made, so nothing was done. Try again")

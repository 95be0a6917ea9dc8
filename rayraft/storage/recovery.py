"""Disaster recovery: rebuild a group that has permanently lost a majority of its disks.

Raft cannot and must not do this automatically, because a lost majority is indistinguishable from a partitioned one.
Only an operator who knows that the other disks will never return can start a recovery. The most advanced surviving log
becomes authoritative, and the survivors become the only voters. Commands acknowledged after the end of that log are
lost. A damaged disk is used only if its intact part (`salvage`) is ahead of every other log.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from rayraft.errors import BadConfiguration, DamagedLog, DirectoryInUse, DiskFailed, StorageError, WrongDirectory
from rayraft.raft.log import RaftLog
from rayraft.raft.membership import encode_configuration
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.types import NO_NODE, Configuration, Entry, EntryKind, HardState, NodeId
from rayraft.storage.guards.identity import (
    Identity,
    read_identity,
    record_node_removed,
    rewrite_identity,
    successor_cluster_id,
)
from rayraft.storage.guards.lineage import DiskLineage, Position
from rayraft.storage.guards.lineage_store import LineageFiles, LineageRecord
from rayraft.storage.log.locking import DirectoryLock
from rayraft.storage.log.preflight import open_copy_if_suspect
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.salvage import (
    ORIGINALS_DIRECTORY,
    IntactPrefix,
    copy_originals,
    find_damage,
    read_intact_prefix,
    rebuild_log,
)
from rayraft.storage.space import translate_disk_errors


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state of one readable disk."""

    node: NodeId
    directory: Path
    identity: Identity
    hard_state: HardState
    last_index: int
    last_term: int
    configuration: Configuration
    knowledge: LineageRecord
    salvaged: IntactPrefix | None = None  # set if the disk is damaged

    @property
    def lineage(self) -> DiskLineage:
        position = Position.of_log(self.hard_state.term, self.hard_state.vote, self.last_index, self.last_term)
        return self.remembers(self.node).advanced(position)

    def remembers(self, node: NodeId) -> DiskLineage:
        return self.knowledge.lineages.get(node, DiskLineage())

    @property
    def stores_data(self) -> bool:
        """Whether the node's own log lists it as a member with data. False if it had left or not yet joined."""
        return self.configuration.has_member(self.node) and self.node not in self.configuration.witnesses


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What `recover` would do and what may be lost. ``unreadable`` explains why other directories are ignored."""

    survivors: Sequence[Survivor]
    unreadable_directories: Mapping[Path, str]
    most_advanced_survivor: Survivor
    lost_voters: Sequence[NodeId]  # voters without a readable and current disk
    stale_nodes: Set[NodeId] = frozenset()  # survivors whose disks are old copies

    @property
    def configuration(self) -> Configuration:
        """The new configuration: surviving members are the only voters, with no more witnesses than data nodes."""
        old, nodes = self.most_advanced_survivor.configuration, {survivor.node for survivor in self.survivors}
        # Old copies could form a majority of the old configuration without the most advanced log.
        members = (nodes & set(old.members())) - (self.stale_nodes - {self.most_advanced_survivor.node})
        # A witness that is ahead may know of committed entries that the kept log lacks, and would refuse that log.
        tail = self.most_advanced_survivor.last_term, self.most_advanced_survivor.last_index
        members -= {each.node for each in self.survivors if (each.last_term, each.last_index) > tail}
        with_data = members - set(old.witnesses)
        witnesses = tuple(sorted(members - with_data))[: len(with_data)]
        voters = tuple(sorted(with_data.union(witnesses)))
        highest = max(old.highest_id, *old.members(), *nodes)
        return Configuration(voters=voters, witnesses=witnesses, highest_id=highest)

    @property
    def excluded_survivors(self) -> Sequence[Survivor]:
        """The survivors that have a readable disk but are not voters in this plan."""
        return [survivor for survivor in self.survivors if survivor.node not in self.configuration.voters]

    def explain(self) -> str:
        """Describe what is kept and what may be lost, so that an operator can decide."""
        best = self.most_advanced_survivor
        used = ", ".join(str(s.directory) for s in self.survivors if s not in self.excluded_survivors)
        left_out = [survivor.node for survivor in self.excluded_survivors]
        not_used = (
            f"NOT USED: nodes {left_out}. That log does not list them as members, their disks are old copies, they "
            "are witnesses that are ahead of it, or there would be more witnesses than nodes with data.\n"
        )
        return (
            f"The log of node {best.node} is the most advanced surviving log. It ends at index {best.last_index} "
            f"(term {best.last_term}); its first {best.hard_state.commit} entries are known to be committed.\n"
            f"{_describe_damage(best)}"
            "KEPT: every entry of that log, including those that were never acknowledged.\n"
            f"MAY BE LOST: acknowledged commands after index {best.last_index}, which only the lost nodes "
            f"{list(self.lost_voters)} had. There is no way to tell how many there were.\n"
            f"{not_used if left_out else ''}The voters will be {list(self.configuration.voters)}. The lost nodes can "
            "never rejoin: even if their disks are found, their directories will be rejected.\n"
            f"USED: {used}. List every surviving disk in this one call. To include disks on other machines, mount "
            "them, or copy them here and back afterwards. Recovering disks one at a time creates a separate group for "
            "each, and those groups can never be merged."
        )


def _describe_damage(survivor: Survivor) -> str:
    if (prefix := survivor.salvaged) is None:
        return ""
    first, last = survivor.last_index + 1, prefix.highest_known_index
    lacks = f"entries {first} to {last}, and any later ones" if first <= last else "no entry that its files mention"
    return (
        f"DAMAGED: {prefix.damage}. Only the intact part of this disk is used, which lacks {lacks}. Its files are "
        f"first copied to {survivor.directory / ORIGINALS_DIRECTORY}.\n"
    )


def plan_recovery(directories: Sequence[Path]) -> RecoveryPlan:
    """Read every surviving disk and return a recovery plan, without changing anything.

    The group must not be running. Raises BadConfiguration if there is nothing to recover from or no recovery is needed.
    Raises DirectoryInUse if a node is running: its log may be the newest, and ignoring it would make an older log
    authoritative.
    """
    survivors, unreadable = _read_all_disks(directories)
    data = [survivor for survivor in survivors if survivor.stores_data]
    if not data:
        reasons = "; ".join(f"{directory}: {reason}" for directory, reason in unreadable.items())
        raise BadConfiguration(
            f"none of these disks has readable data ({reasons or 'only witnesses were given'}), so there is nothing "
            "to recover from. Specify the other disks, or restore a backup with `rayraft restore`"
        )
    best = max(data, key=lambda each: (each.last_term, each.last_index, not each.salvaged, -each.node))
    unreadable |= {each.directory: each.salvaged.damage for each in survivors if each.salvaged and each is not best}
    survivors = [each for each in survivors if each.directory not in unreadable]
    _common_cluster_id(survivors)
    _reject_duplicate_nodes(survivors)
    _reject_two_histories(survivors)
    stale = {survivor.node for survivor in survivors if _is_stale(survivor, survivors)}
    current = [survivor for survivor in survivors if survivor.node not in stale]
    return RecoveryPlan(survivors, unreadable, best, _lost_voters(best.configuration, current), frozenset(stale))


def read_survivor(directory: Path) -> Survivor:
    """Return the state of a disk whose node is not running. Raises StorageError."""
    identity = _member_identity(directory)
    with suppress(DiskFailed, DirectoryInUse, WrongDirectory), open_copy_if_suspect(directory, identity) as copy:
        if copy is not None:
            return _describe_survivor(directory, identity, copy)
    with ExitStack() as stack:
        return _open_survivor(directory, stack)[0]


def _is_stale(survivor: Survivor, survivors: Sequence[Survivor]) -> bool:
    """Return whether the group would refuse this disk (`rayraft.replica.faults.disk_guard`)."""
    remembered = [other.remembers(survivor.node) for other in survivors]
    is_refuted = any(lineage.forked or not survivor.lineage.extends(lineage) for lineage in remembered)
    return bool(is_refuted or survivor.salvaged or survivor.knowledge.stale or survivor.knowledge.split)


def _reject_two_histories(survivors: Sequence[Survivor]) -> None:
    """Raise BadConfiguration if the disks may hold different acknowledged commands. Only an operator can choose."""
    pairs = [(one.lineage, other.remembers(one.node)) for one in survivors for other in survivors]
    has_fork = any(own.conflicts_with(other) and own.fork_spans_election(other) for own, other in pairs)
    if len(survivors) > 1 and (has_fork or any(survivor.knowledge.split for survivor in survivors)):
        listed = "; ".join(
            f"{each.directory} ends at index {each.last_index} (term {each.last_term})" for each in survivors
        )
        raise BadConfiguration(
            f"these disks may hold two histories, because an old copy of a disk took part in an election: {listed}. "
            "The log with the lower term has the commands that the copy had forgotten, and the one with the higher "
            "term has those acknowledged since. Specify only the directory with the history to keep, and afterwards "
            "move the others out of data_dir. To read the "
            "other history, recover its directory separately and start it in another Ray cluster"
        )


def _read_all_disks(directories: Iterable[Path]) -> tuple[list[Survivor], dict[Path, str]]:
    """Return the readable disks and an error for each unreadable one. Raise DirectoryInUse if a node is running."""
    survivors: list[Survivor] = []
    unreadable: dict[Path, str] = {}
    for directory in dict.fromkeys(path.resolve() for path in directories):  # a disk listed twice is still one vote
        try:
            with ExitStack() as stack:
                survivors.append(_open_or_salvage(directory, stack)[0])
        except DirectoryInUse:
            raise
        except StorageError as error:
            unreadable[directory] = str(error)
    return survivors, unreadable


def _lost_voters(configuration: Configuration, survivors: Sequence[Survivor]) -> Sequence[NodeId]:
    """Return the voters without a disk. Raise BadConfiguration if the others still form a quorum."""
    surviving = {survivor.node for survivor in survivors}
    voters = configuration.all_voters()
    lost = sorted(voters - surviving)
    if vote_result(configuration, {voter: voter in surviving for voter in voters}) is VoteResult.WON:
        raise BadConfiguration(
            f"{len(voters) - len(lost)} of {len(voters)} voters have their disks, so no recovery is needed. Start "
            "the group as usual"
            + (f", then run `rayraft replace` for the nodes that lost their disks ({lost})" if lost else "")
        )
    return lost


def recover(plan: RecoveryPlan) -> None:
    """Execute ``plan``. The call can be retried after an interruption.

    Raises DirectoryInUse if a node is running, and BadConfiguration if one has run since the plan was made; nothing is
    changed in either case. Also raises StorageError and DiskFailed.
    """
    with ExitStack() as stack:
        stores = _lock_and_verify_disks(plan, stack)
        best = plan.most_advanced_survivor
        if best.salvaged is not None:
            copy_originals(best.directory)
        old = _common_cluster_id(plan.survivors)  # the lost nodes' disks keep this ID
        known = [survivor.identity.cluster_id for survivor in plan.survivors]
        new = successor_cluster_id(
            known, max(best.last_index, best.salvaged.highest_known_index if best.salvaged else 0)
        )
        left_out = plan.excluded_survivors
        # Retire these first: a retried recovery recognizes the other nodes by their new identities, which omit these.
        for directory in [*plan.unreadable_directories, *(survivor.directory for survivor in left_out)]:
            with suppress(StorageError):  # without a usable identity the node cannot start anyway
                record_node_removed(directory)
        for survivor in plan.survivors:
            if survivor in left_out:
                continue
            changed = msgspec.structs.replace(
                survivor.identity, cluster_id=new, recovered_from=old, voters=plan.configuration.voters,
                witnesses=plan.configuration.witnesses,
                seed_key=survivor.identity.seed_key or survivor.identity.object_id or old,
            )  # fmt: skip
            rewrite_identity(survivor.directory, changed)
        # Write the log last: once it lists only survivors as voters, a retried recovery would find nothing to do.
        term = max(survivor.hard_state.term for survivor in plan.survivors) + 1
        index = best.last_index + 1
        entry = Entry(index, term, EntryKind.CONFIGURATION, encode_configuration(plan.configuration))
        if best.salvaged is not None:
            rebuild_log(best.directory, best.identity, best.salvaged, entry)
        else:
            stores[best.node].write(HardState(term, NO_NODE, index), [entry])
            stores[best.node].sync()


def _common_cluster_id(survivors: Sequence[Survivor]) -> str:
    """Return the cluster ID shared by ``survivors``, or their ID before an interrupted recovery.

    An interrupted recovery has given some survivors a new ID, with all survivors as voters. A completed recovery of
    fewer disks has created a different group. Raises BadConfiguration.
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
    raise BadConfiguration(
        f"the directories belong to different groups: {listed}. Specify the directories of only one group"
    )


def _reject_duplicate_nodes(survivors: Sequence[Survivor]) -> None:
    """Raise BadConfiguration if two directories belong to the same node.

    A copy of a disk is not a second voter, and there is no reliable way to tell which of the two the group used last.
    """
    by_node: dict[NodeId, list[Survivor]] = {}
    for survivor in survivors:
        by_node.setdefault(survivor.node, []).append(survivor)
    for node, duplicates in by_node.items():
        if len(duplicates) > 1:
            listed = "; ".join(
                f"{duplicate.directory} ends at index {duplicate.last_index} (term {duplicate.last_term})"
                for duplicate in duplicates
            )
            raise BadConfiguration(
                f"several directories belong to node {node}: {listed}. Specify only the one that the group used "
                "last; the others are copies or leftovers"
            )


def _lock_and_verify_disks(plan: RecoveryPlan, stack: ExitStack) -> dict[NodeId, RocksLogStore]:
    """Lock every disk so that no node can start on it, and verify that it is unchanged since planning."""
    stores: dict[NodeId, RocksLogStore] = {}
    for survivor in plan.survivors:
        current, store = (_open_or_salvage if survivor.salvaged else _open_survivor)(survivor.directory, stack)
        if store is not None:
            stores[survivor.node] = store
        if current != survivor:
            raise _disk_changed_error(survivor.directory)
    best = plan.most_advanced_survivor
    for each in _read_all_disks(plan.unreadable_directories)[0]:
        is_ahead = each.stores_data and (each.last_term, each.last_index) > (best.last_term, best.last_index)
        if is_ahead or not each.salvaged:
            raise _disk_changed_error(each.directory)
    return stores


def _open_or_salvage(directory: Path, stack: ExitStack) -> tuple[Survivor, RocksLogStore | None]:
    """Like `_open_survivor`, but return the intact part of a damaged disk, which has no store."""
    identity, damage = _member_identity(directory), ""
    with ExitStack() as locked:
        try:
            with translate_disk_errors(directory), suppress(FileNotFoundError):
                locked.callback(DirectoryLock(directory / "log").release)
        except DirectoryInUse as error:
            raise _running_error(directory) from error
        with suppress(DiskFailed, WrongDirectory):  # a full temporary directory must not disqualify the disk
            damage = find_damage(directory, identity)
        if damage:
            stack.push(locked.pop_all())
            prefix, knowledge = read_intact_prefix(directory, identity, damage), _read_knowledge(directory, identity)
            log = prefix.hard_state, prefix.last.index, prefix.last.term, prefix.configuration
            return Survivor(identity.node_id, directory, identity, *log, knowledge, prefix), None
    return _open_survivor(directory, stack)


def _open_survivor(directory: Path, stack: ExitStack) -> tuple[Survivor, RocksLogStore]:
    """Open a surviving node's log and keep it locked until ``stack`` exits. Raises StorageError."""
    identity = _member_identity(directory)
    try:
        store = RocksLogStore(directory / "log", Configuration(), owner=identity.disk_id, create=False)
    except DirectoryInUse as error:
        raise _running_error(directory) from error
    stack.callback(store.close)
    return _describe_survivor(directory, identity, store), store


def _describe_survivor(directory: Path, identity: Identity, store: RocksLogStore) -> Survivor:
    last, members = store.last_index(), RaftLog(store).configurations.newest
    state, knowledge = store.hard_state(), _read_knowledge(directory, identity)
    return Survivor(identity.node_id, directory, identity, state, last, store.term(last), members, knowledge)


def _member_identity(directory: Path) -> Identity:
    identity = read_identity(directory)
    if identity is None or not identity.sealed:
        raise StorageError(f"{directory} is empty, or its node never joined a group")
    if identity.removed:
        raise StorageError(f"node {identity.node_id} was removed from its group")
    return identity


def _read_knowledge(directory: Path, identity: Identity) -> LineageRecord:
    try:
        return LineageFiles(directory).load(identity.cluster_id)
    except DamagedLog as error:  # the log may be the only one left
        return LineageRecord(cluster_id=identity.cluster_id, stale=str(error))


def _running_error(directory: Path) -> DirectoryInUse:
    return DirectoryInUse(
        f"{directory} is in use: all or part of the group is running. If the group still responds, it needs no "
        "recovery: replace its lost nodes with `rayraft replace`. Otherwise stop it with `rayraft shutdown` on every "
        "Ray cluster where it runs, and try again"
    )


def _disk_changed_error(directory: Path) -> BadConfiguration:
    return BadConfiguration(f"{directory} has changed since the plan was made, so nothing was done. Try again")

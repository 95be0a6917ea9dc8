"""What a node keeps beside its log: its identity, its initial class, its actor options and its peers' locations."""

import shutil
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from rayraft.errors import (
    DiskFailed,
    DiskFull,
)
from rayraft.machine.pickling.bytecode import OPENING_PROGRAM
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.formats.initial_class import guess_initial_class
from rayraft.ray.machines.disk_survey import read_locations, store_actor_options, write_locations
from rayraft.ray.machines.placement import Place
from rayraft.ray.machines.storage_checks import check_supports_leases
from rayraft.ray.process.backup_source import BACKUP_DIRECTORY
from rayraft.ray.process.directory_lease import holding_leases
from rayraft.ray.process.hash_seed import seed_key
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup.initial_class import (
    INITIAL_CLASS_FILE,
    NodeMachine,
    describe_class,
    founding_machine,
    make_blank_machine,
    record_upgrade_on_disk,
    store_initial_class,
)
from rayraft.storage.guards.identity import (
    Identity,
    check_identity,
    create_identity,
    read_identity,
    record_initial_class,
    record_node_removed,
    seal,
)
from rayraft.storage.guards.permissions import check_private
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from rayraft.storage.space import check_free_space


class NodeDisk:
    """A node's data directory.

    1. ``identity`` is this node's, or None. So another node's disk is never sealed or marked as removed.
    """

    def __init__(self, spec: NodeSpec) -> None:
        self.spec = spec  # its class is replaced by the stored one
        self.path = Path(spec.directory)
        self.identity: Identity | None = None  # None while the disk is blank
        self.locations = read_locations(spec.directory)  # includes the nodes removed since this process started
        self._stored_locations = self.locations
        self._committed = Configuration()
        self._locations_lock = threading.Lock()

    def check_invariants(self) -> None:
        if self.identity is not None:
            assert (self.identity.group, self.identity.node_id) == (self.spec.group, self.spec.node_id), "1"

    def load_identity(self) -> Identity | None:
        """Return None if the disk is blank. Raises StorageError if it is unsafe, or another node's or user's."""
        spec = self.spec
        check_supports_leases(self.path)
        check_private(self.path)
        if (identity := read_identity(spec.directory)) is not None:
            check_identity(
                identity,
                directory=spec.directory,
                group=spec.group,
                cluster_id=spec.cluster_id or None,
                node_id=spec.node_id,
            )
            self.identity = identity
        return identity

    def format(
        self, cluster_id: str, voters: tuple[NodeId, ...], witnesses: tuple[NodeId, ...], *, awaiting: bool
    ) -> None:
        """Write an unsealed identity to the blank disk."""
        self.identity = create_identity(
            self.spec.directory,
            group=self.spec.group,
            cluster_id=cluster_id,
            node_id=self.spec.node_id,
            voters=voters,
            witnesses=witnesses,
            awaiting=awaiting,
            object_id=self.spec.object_id,
            seed_key=seed_key(self.spec),
        )

    def change_unsealed(self, change: Callable[[Path, Identity], Identity | None]) -> None:
        """Run a step of bootstrap under the directory's lease. ``change`` returns the identity if it rewrites it."""
        assert self.identity is not None
        with holding_leases([self.path]) as ensure_valid:
            self.identity = change(self.path, self.identity) or self.identity
            ensure_valid()

    def prepare_to_seal(self) -> Identity:
        """Store the class, because a sealed disk without it could run a different one. Return the identity."""
        assert self.identity is not None
        if self.identity.awaiting:
            seal(self.spec.directory)  # raises an error with the reason
        self.spec = replace(self.spec, machine=store_initial_class(self.spec.directory, self.spec.machine))
        if self.spec.keep_class:
            record_upgrade_on_disk(self.spec.directory)
        self._store_actor_options()
        return self.identity

    def _store_actor_options(self) -> None:
        try:
            store_actor_options(self.path, self.spec.actor_options_version, self.spec.actor_options)
        except OSError as error:
            raise DiskFailed(f"cannot store the actor options in {self.path}: {error}") from error

    def seal(self, machine: NodeMachine) -> Identity:
        """Make this a member's disk. Describe the class, unless the state came from a backup of an upgraded group."""
        described = None if machine.version else structs.replace(describe_class(machine.cls), kept=True)
        self.identity = seal(self.spec.directory, described)
        return self.identity

    def load_machine(self, identity: Identity) -> NodeMachine:
        """Return a blank machine of the class that the log started with, regardless of the class passed to `start`."""
        directory = self.spec.directory
        OPENING_PROGRAM.pickled = OPENING_PROGRAM.pickled or self.spec.machine
        founding = founding_machine(directory)
        if founding is None:
            founding, same = guess_initial_class(self.spec.machine, identity)
            if same and identity.founding is not None:
                founding = store_initial_class(directory, founding)
                self.identity = record_initial_class(directory, structs.replace(identity.founding, kept=True))
        self._store_actor_options()
        upgraded = (self.path / INITIAL_CLASS_FILE).exists()
        self.spec = replace(self.spec, machine=founding, keep_class=upgraded)
        return make_blank_machine(founding)

    def record_upgrade(self) -> None:
        """Record that the group's class may differ from its initial class from now on."""
        store_initial_class(self.spec.directory, self.spec.machine)
        record_upgrade_on_disk(self.spec.directory)
        self.spec = replace(self.spec, keep_class=True)

    def record_locations(self, places: Mapping[NodeId, Place]) -> None:
        with self._locations_lock:
            self._store_locations({**self.locations, **places})

    def forget_removed_nodes(self, committed: Configuration) -> None:
        """Delete the stored locations of removed nodes. A cold start would wait for their machines."""
        with self._locations_lock:
            self._committed = committed
            self._store_locations(self.locations)

    def _store_locations(self, known: dict[NodeId, Place]) -> None:
        """A cold start also starts the initial voters that the identity lists, so their locations always stay."""
        permanent = {self.spec.node_id, *(self.identity.voters if self.identity is not None else ())}
        needed = {
            node: place
            for node, place in known.items()
            if node in permanent or node > self._committed.highest_id or self._committed.has_member(node)
        }
        if needed != self._stored_locations:
            write_locations(self.spec.directory, needed)
            self._stored_locations = needed
        self.locations = known

    def record_removal(self) -> None:
        """Mark the disk as removed so that this node never rejoins the group."""
        on_disk, own = read_identity(self.spec.directory), self.identity
        if on_disk is not None and own is not None and on_disk.disk_id == own.disk_id:  # not emptied or reused
            self.identity = record_node_removed(self.spec.directory)

    def make_room(self) -> None:
        """Delete the backup and partial snapshots if there is too little free space to open the log.

        Raises DiskFull if that is not enough.
        """
        try:
            check_free_space(self.path)
        except DiskFull:
            shutil.rmtree(self.path / BACKUP_DIRECTORY, ignore_errors=True)
            FileSnapshotStore(self.path / "snapshots").discard_partial()
            check_free_space(self.path)

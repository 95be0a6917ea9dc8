"""Turn a blank disk into a member's disk. The steps depend on where the node's first state comes from:

| Source of the state | Steps |
| --- | --- |
| The first voter's constructor | `prepare_initial_state`, `plant`, `install_initial_state`, `seal` |
| Each node's own constructor | `format`, `seal` |
| A backup or an archive | `format` with ``awaiting``, `plant` (a backup only), `planted`, `seal` |
| The leader of a running group | `join` |

The process may restart between any two steps.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from rayraft.archive.chain import Chain
from rayraft.archive.restoring import restore_to_disk
from rayraft.archive.urls import download_bucket
from rayraft.errors import (
    WrongDirectory,
)
from rayraft.machine.pickling.bytecode import OPENING_PROGRAM
from rayraft.machine.pickling.recursion import with_deep_stack
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import Entry, NodeId, SnapshotMeta
from rayraft.ray.process.lifecycle import NodeLifecycle
from rayraft.ray.process.report import node_report
from rayraft.ray.spec import ArchiveSeed, NodeReport, NodeState
from rayraft.ray.startup.initial_class import (
    NodeMachine,
    delete_initial_class,
    make_blank_machine,
)
from rayraft.storage import initial_state
from rayraft.storage.guards.identity import (
    Identity,
)
from rayraft.storage.seeding import finish_seeding, seed_chunk, seed_disk


class Bootstrap:
    """Runs the steps on the node's thread. A step that returns a report does not raise: it fails the node."""

    def __init__(self, node: NodeLifecycle) -> None:
        self._node, self._disk = node, node.disk
        self._machine: NodeMachine | None = None  # from the first step, if this process ran it

    def format(
        self, cluster_id: str, voters: tuple[NodeId, ...], witnesses: tuple[NodeId, ...] = (), awaiting: bool = False
    ) -> NodeReport:
        """Run the first phase of bootstrap: write an identity to the blank disk.

        Unless the node joins or is ``awaiting`` a restore, also construct the object and report its digest.
        """
        constructs = bool(voters) and not awaiting

        def step() -> bytes:
            machine = self._format(cluster_id, voters, witnesses, awaiting=awaiting, constructs=constructs)
            return machine.linear_digest() if machine and constructs else b""

        digest = self._node.thread.run(step)
        return replace(node_report(self._node), initial=digest)

    def _format(
        self,
        cluster_id: str,
        voters: tuple[NodeId, ...],
        witnesses: tuple[NodeId, ...],
        *,
        awaiting: bool,
        constructs: bool,
    ) -> NodeMachine | None:
        """Return the new machine, or None if the disk is in use or the node has failed."""
        if self._node.state not in (NodeState.BLANK, NodeState.FORMATTED):
            return None
        try:
            delete_initial_class(self._disk.spec.directory)
            machine = self._machine = make_blank_machine(self._disk.spec.machine)
            if constructs:
                machine.construct()
                machine.snapshots.check_picklable()
            if self._node.state is NodeState.BLANK:
                self._disk.format(cluster_id, voters, witnesses, awaiting=awaiting)
                self._node.on_formatted()
        except Exception as error:
            self._node.fail(error)
        return self._machine if self._node.state is NodeState.FORMATTED else None

    def plant(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        """Seed the disk with the next backup chunk, between `format` and `seal`. Return the total bytes stored."""
        return seed_chunk(self._disk.path, meta, offset, data)

    def seal(self) -> NodeReport:
        """Run the second phase of bootstrap: start participating, now that every node has an identity."""
        return self._if_formatted(lambda: self._node.start_new_log(self._machine))

    def join(self, cluster_id: str) -> NodeReport:
        """Start on a blank disk, as a node that a running group is about to add.

        A used disk is refused because its contents may belong to another node or group.
        """
        with self._node.transition_lock:
            if self._node.state is not NodeState.BLANK:
                used = WrongDirectory(
                    f"{self._disk.spec.directory} was already used by a node. Choose an empty directory"
                )
                self._node.fail(self._node.error or used)
                return node_report(self._node)
            self.format(cluster_id, ())
            return self.seal()

    def _if_formatted(self, step: Callable[[], None]) -> NodeReport:
        def attempt() -> None:
            if self._node.state is NodeState.FORMATTED:
                try:
                    step()
                except Exception as error:
                    self._node.fail(error)

        self._node.thread.run(attempt)
        return node_report(self._node)

    # --- from the first voter's constructor ---------------------------------------------------------------------------

    def holds_restored_state(self) -> bool:
        """Return whether an interrupted restore has used this unsealed disk."""
        return self._disk.identity is not None and initial_state.is_restored(self._disk.path, self._disk.identity)

    def prepare_initial_state(
        self, cluster_id: str, voters: tuple[NodeId, ...], witnesses: tuple[NodeId, ...], rules: int
    ) -> NodeReport:
        """Like `format`, but only the first voter constructs the object, and saves it for the others to `plant`.

        All voters support ``rules``.
        """
        constructs = self._disk.spec.node_id == voters[0]
        step = partial(self._format, cluster_id, voters, witnesses, awaiting=False, constructs=constructs)
        machine = self._node.thread.run(step)

        def prepare(directory: Path, identity: Identity) -> None:
            assert machine is not None
            initial_state.discard(directory)
            if constructs or identity.node_id in identity.witnesses:
                state = ReplicatedMachine(machine)
                state.sessions.rules = rules
                with_deep_stack(lambda: initial_state.save(directory, state.save))

        return self._if_formatted(lambda: self._disk.change_unsealed(prepare))

    def initial_state_warnings(self) -> list[str]:
        """Return the warnings about the initial object."""
        return [] if self._machine is None else self._machine.snapshots.warnings

    def read_initial_state(self, offset: int) -> bytes:
        return initial_state.read_chunk(self._disk.path, offset)

    def install_initial_state(self) -> NodeReport:
        """Start the log after the initial state that this node has saved or received. `seal` follows."""
        return self._if_formatted(lambda: self._disk.change_unsealed(initial_state.install))

    # --- from a backup or an archive ----------------------------------------------------------------------------------

    def offer_class(self, given: bytes) -> None:
        """Let the class passed to `start` or `restore` load the state, in case the stored class cannot."""
        OPENING_PROGRAM.pickled = given
        if self._machine is not None:
            if self._machine.instance.loaded_class.names.is_from_other_python:  # it may need the caller's code
                self._machine = self._node.thread.run(partial(make_blank_machine, self._disk.spec.machine))
            self._machine.snapshots.given_class = lambda: given

    def planted(self, meta: SnapshotMeta, seed: ArchiveSeed | Entry | None = None) -> NodeReport:
        """Finish seeding: download an `ArchiveSeed`, or start the log from the stored backup and its closing entry."""

        def finish(directory: Path, identity: Identity) -> Identity:
            configuration = meta.configuration
            machine = ReplicatedMachine(self._machine or make_blank_machine(self._disk.spec.machine))
            bare = machine.save if identity.node_id in configuration.witnesses else None
            closing = seed.closing if isinstance(seed, ArchiveSeed) else seed
            if bare is not None and closing is not None:  # a witness stores neither the state nor the entry
                last = SnapshotMeta(closing.index, closing.term, configuration)
                return finish_seeding(directory, identity, last, bare)
            if not isinstance(seed, ArchiveSeed):
                return finish_seeding(directory, identity, meta, bare, closing)
            fill = partial(restore_to_disk, Chain(download_bucket(seed.url)), seed.point, seed.closing, configuration)
            return seed_disk(directory, identity, configuration, fill)

        return self._if_formatted(lambda: self._disk.change_unsealed(finish))

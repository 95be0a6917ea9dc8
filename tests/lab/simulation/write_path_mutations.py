"""Planted bugs in fragments, the replay check and planned snapshots."""

from rayraft.lab.simulation import Feature
from rayraft.machine.wire.fragments import Reassembly
from rayraft.replica.faults.replay_check import ReplayCheck
from rayraft.replica.fragmenting import Fragmenter
from rayraft.replica.proposing import Proposer
from rayraft.replica.snapshots.planned_snapshots import PlannedSnapshots
from tests.lab.simulation.support import Patch, detected, edit_method, runs_with

fragments = runs_with(Feature.FRAGMENTS)
digested_fragments = runs_with(Feature.FRAGMENTS, having=lambda plan: plan.digest_entries)
packages = runs_with(Feature.REPLAY_CHECK)
stops = runs_with(Feature.PLANNED_SNAPSHOTS)


@detected(fragments, "no unexpected error", first_seed=4)
def a_snapshot_loses_its_fragments(patch: Patch) -> None:
    """A node that loads it cannot continue the request."""
    load = Reassembly.load
    patch.setattr(Reassembly, "load", lambda _, stream: load(Reassembly(), stream))


@detected(digested_fragments, "no unexpected error", first_seed=4)
def a_digest_entry_drops_the_fragments(patch: Patch) -> None:
    """Every node stops at the next fragment."""
    edit_method(patch, Reassembly, "release_unused", "term != self._term or not self.received", "True")


def flow_control_remembers_truncated_fragments(patch: Patch) -> None:
    """A reelected leader waits for indexes that its log no longer has, so large calls stall."""
    edit_method(patch, Fragmenter, "clear", "self._recent_entries.clear()", "pass")


def a_forked_snapshot_shares_the_reassembly_buffer(patch: Patch) -> None:
    """The snapshot gets the bytes of a later request."""
    edit_method(patch, Reassembly, "_begin", "mmap.ACCESS_COPY", "mmap.ACCESS_WRITE")


@detected(stops, "planned stop", first_seed=1)
def commands_follow_the_snapshot_for_a_stop(patch: Patch) -> None:
    """The next start has to replay them, perhaps with other packages."""
    edit_method(patch, Proposer, "must_hold_requests", "self._planned_snapshots.holds_commands and for_stop", "False")


@detected(stops, "liveness", first_seed=7)
def a_hold_never_expires(patch: Patch) -> None:
    """An operator who dies during a stop leaves a group that accepts no commands."""
    edit_method(patch, PlannedSnapshots, "tick", "now >= self._hold_until", "False")


@detected(packages, "replay", first_seed=1)
def a_snapshot_precedes_the_check_of_the_replay(patch: Patch) -> None:
    """A later entry may show that its state differs from the acknowledged one, but its log is gone by then."""
    patch.setattr(ReplayCheck, "may_snapshot", True)


@detected(packages, "replay", first_seed=24)
def the_last_missed_entry_counts_as_live(patch: Patch) -> None:
    """Its packages go unchecked."""
    edit_method(patch, ReplayCheck, "_note_if_live", "entry.index > contact[1]", "entry.index >= contact[1]")


@detected(packages, "replay", first_seed=8)
def a_tolerated_replay_is_refused(patch: Patch) -> None:
    """The remedy that the refusal names does not work."""
    edit_method(patch, ReplayCheck, "__init__", "shared.config.replay_check", '"strict"')

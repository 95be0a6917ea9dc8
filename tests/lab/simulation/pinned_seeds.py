"""The seeds that expose one bug each, and the plants that put those bugs into the code."""

from collections.abc import Callable
from typing import NamedTuple

from rayraft.lab.simulation import Simulation, simulate
from rayraft.lab.simulation.campaign import Setting
from rayraft.lab.simulation.features import INGREDIENTS
from rayraft.lab.simulation.world import World
from rayraft.replica.archiving import Archiving
from rayraft.replica.faults.disk_guard import DiskGuard
from tests.lab.simulation import wrong_disks
from tests.lab.simulation.support import Patch, Plant, edit_method

_LEFT_OUT = (
    "guards",
    "keys",
    "fragments",
    "group-commit",
    "bandwidth",
    "replay-check",
    "planned-snapshots",
    "streamed-queries",
)
PINNED_INGREDIENTS = tuple(name for name in INGREDIENTS if name not in _LEFT_OUT)


class PinnedSeed(NamedTuple):
    seed: int
    run: Callable[[int], None]
    plant: Plant
    failure: str  # a regular expression for the error of the run with the plant


def run_with_lost_disks(seed: int) -> None:
    report = simulate(seed)
    assert report.faults["lost disk"] >= 2
    assert report.recovery < 5.0


def run_with_a_refused_disk(seed: int) -> None:
    assert wrong_disks.simulate(seed)["refusals"]


def run_with_a_refused_clone(seed: int) -> None:
    counts = wrong_disks.simulate(seed)
    assert not counts["splits"]
    assert counts["refusals"]


def an_unreachable_removed_node_is_awaited(patch: Patch) -> None:
    """The simulator waits for a removed node to stop, although the only voter that it knows has lost its disk."""
    all_members = "map(self.nodes.get, self.invariants.configuration.members())"
    edit_method(patch, World, "_is_removed_but_running", "self.members", all_members)


def a_delayed_report_ends_probation(patch: Patch) -> None:
    """A report that predates the lost writes vouches for a rolled-back disk."""
    edit_method(patch, DiskGuard, "_on_report", "report.in_reply_to == self._incarnation", "True")


def an_excluded_clone_reports_a_split(patch: Patch) -> None:
    """A clone reports that the group has stopped, while its peers keep serving."""
    edit_method(patch, DiskGuard, "_compare_own_disk", "if not remembered.forked:", "if True:")


def run_with_an_archive(seed: int) -> None:
    Simulation(Setting(seconds=10.0, presets=("archive",)).plan(seed)).run()


def new_settings_hide_an_outage(patch: Patch) -> None:
    """The status shows no error from a change of the archive's settings until the next failed request."""
    edit_method(patch, Archiving, "on_attachment_changed", "self.wake_writer()", "self._error = ''; self.wake_writer()")


PINNED_SEEDS = [
    PinnedSeed(14481, run_with_lost_disks, an_unreachable_removed_node_is_awaited, "violates liveness"),
    PinnedSeed(1284, run_with_a_refused_disk, a_delayed_report_ends_probation, "^stale disk"),
    PinnedSeed(1695, run_with_a_refused_disk, a_delayed_report_ends_probation, "^stale disk"),
    PinnedSeed(3232, run_with_a_refused_disk, a_delayed_report_ends_probation, "^stale disk"),
    PinnedSeed(4326, run_with_a_refused_clone, an_excluded_clone_reports_a_split, "^one history"),
    PinnedSeed(1799494024, run_with_an_archive, new_settings_hide_an_outage, "violates loss window"),
]

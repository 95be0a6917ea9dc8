"""A node refuses a replay that differs from the first execution, or that runs with other packages."""

import ctypes
import sys
from types import ModuleType
from typing import Any

import pytest

import rayraft
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NodeId
from rayraft.replica.faults.replay_check import ReplayCheck
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.storage.crash_marker import CrashMarker, CrashRecord
from tests.planted import caught_by
from tests.replica.support import Caller, Group, ask, healthy, result_of

OLD = {"Python": "3.11", "curves": "1.0", "unrelated": "1.0"}
NEW = OLD | {"curves": "2.0"}


class Readings:
    def __init__(self) -> None:
        self.areas: dict[int, int] = {}

    @rayraft.command
    def add(self, key: int) -> None:
        import curves

        self.areas[key] = curves.area(self, key)

    @rayraft.command
    def add_later(self, key: int) -> None:
        rayraft.after(1, self.add, key)

    @rayraft.query
    def total(self) -> int:
        return sum(self.areas.values())


class Site(Group):
    """A group in which each node has its own ``versions``, and the package fails on those that are ``broken``."""

    def __init__(self, **settings: Any) -> None:
        self.versions = dict.fromkeys((1, 2, 3), OLD)
        self.broken: set[NodeId] = set()
        self.markers: dict[NodeId, CrashRecord] = {}
        vars(sys.modules["curves"])["area"] = self._area
        super().__init__(Readings, digest_entries=1000, **settings)
        self.caller = Caller(self, self.elect())

    def _area(self, readings: Readings, key: int) -> int:
        if any(self[node].machine.machine._object is readings for node in self.broken & self.replicas.keys()):
            raise AttributeError("no trapz")
        return 10 // key * key

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages(self.versions[node]))
        return machine

    def start(self, node: NodeId, **more: Any) -> None:
        super().start(node, deaths=CrashMarker(self.markers.setdefault(node, CrashRecord())), **more)

    def add(self, *keys: int) -> None:
        for key in keys:
            self.until(self.caller.submit(self.elect(), "add", key).__len__)

    def restart(self, versions: dict[str, str] | None = None, *nodes: NodeId) -> None:
        for node in nodes or list(self.logs):
            self.kill(node)
            self.versions[node] = versions or self.versions[node]
            self.start(node)
        self.rest(3)

    def snapshot(self, *nodes: NodeId) -> None:
        self.rest(1)
        for node in nodes or self.logs:
            self[node].snapshots.compaction.request_snapshot()
        self.until(lambda: all(self.logs[node].snapshot().index for node in nodes or self.logs))

    def total(self) -> int:
        self.until(lambda: healthy(self))
        answers = ask(self.elect(), "total")
        self.until(lambda: answers)
        for replica in self.replicas.values():
            replica.check()
        return result_of(answers)

    def refusal(self) -> str:
        [refusal] = {replica.status().replay_refusal for replica in self.replicas.values()}
        return refusal


@pytest.fixture(autouse=True)
def _curves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "curves", ModuleType("curves"))


def test_replay_with_the_same_outcomes_is_accepted_after_an_unrelated_upgrade() -> None:
    site = Site()
    site.add(1, *[0] * 30, 2)
    site.restart(OLD | {"unrelated": "2.0"})
    assert site.total() == 20


@pytest.mark.parametrize(("package", "version"), [("curves", "2.0"), ("Python", "3.12")])
def test_replay_with_a_changed_package_is_refused_until_it_is_back(package: str, version: str) -> None:
    site = Site()
    site.add(1, 2)
    site.settings["snapshot_entries"] = 1
    site.restart(OLD | {package: version})
    assert f"add(1) (entry 3) first ran with other packages: {package} (was {OLD[package]}, now {version})" in (
        site.refusal()
    )
    assert all(log.snapshot().index < 3 for log in site.logs.values())
    site.restart(OLD)
    assert site.total() == 20


def test_snapshot_keeps_the_versions_for_the_rest_of_the_term() -> None:
    site = Site(snapshot_trailing=0)
    site.add(1)
    site.snapshot()
    site.add(2)
    site.restart(NEW)
    assert "add(2)" in site.refusal()


def test_one_snapshot_takes_the_whole_group_past_an_upgrade() -> None:
    site = Site()
    site.add(1, 2)
    site.snapshot(site.elect().raft.id)
    site.broken = {1, 2, 3}
    site.restart(NEW)
    assert site.total() == 20


def check_differing_replay_is_refused(source: str) -> None:
    site = Site(voters=(1,))
    site.add(1)
    if source == "log":  # all that an archive has
        site.rest(1)
        site.markers.clear()
    site.broken = {1}
    site.restart()
    assert "add(1) (entry 3) succeeded when it first ran, but now raises AttributeError: no trapz" in site.refusal()
    site.broken = set()
    site.restart()
    assert site.total() == 10


@pytest.mark.parametrize("source", ["log", "disk"])
def test_command_that_now_raises_is_found_by_each_record(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    check_differing_replay_is_refused(source)
    monkeypatch.setattr(ReplayCheck, f"_compare_with_{source}", lambda *_: None)
    caught_by(check_differing_replay_is_refused, source)


def test_command_that_no_longer_raises_is_refused() -> None:
    site = Site(voters=(1,))
    site.broken = {1}
    site.add(1)
    site.broken = set()
    site.restart()
    assert "add(1) (entry 3) raised an exception when it first ran" in site.refusal()


def test_timer_that_now_raises_is_refused() -> None:
    site = Site(voters=(1,))
    site.caller.run(site.elect(), "add_later", 1)
    site.rest(2)
    site.broken = {1}
    site.restart()
    assert "a timer's call" in site.refusal()


def test_node_that_catches_up_with_other_packages_takes_a_snapshot_instead() -> None:
    site = Site()
    site.cut = {node := site.followers()[0].raft.id}
    site.add(1, 2)
    site.cut = set()
    site.restart(NEW, node)
    assert site.total() == 20
    assert site[node].counters.rebuilt == 1


def test_upgraded_majority_does_not_lose_a_command_that_the_leader_acknowledged() -> None:
    site = Site()
    site.broken = {follower.raft.id for follower in site.followers()}
    site.restart(NEW, *site.broken)
    site.add(1, 2)
    assert site.total() == 20


def test_machines_with_different_versions_restart_while_none_of_them_changes() -> None:
    site = Site()
    site.versions = {node: OLD | {"curves": f"1.{node}"} for node in site.logs}
    site.restart()
    site.add(1)
    site.elect().raft.transfer_to_best_follower()
    site.rest(1)
    site.add(2)
    site.rest(1)
    site.restart()
    assert site.total() == 20
    assert not any(replica.counters.rebuilt for replica in site.replicas.values())


def test_lower_levels_accept_changed_packages_and_then_changed_outcomes() -> None:
    site = Site(voters=(1,), replay_check="outcomes")
    site.add(1)
    site.broken = {1}
    site.restart(NEW)
    assert "Changed packages: curves (was 1.0, now 2.0)" in site.refusal()
    site.settings["replay_check"] = "off"
    site.restart()
    assert site.total() == 0
    site.settings["replay_check"] = "strict"
    site.restart()
    assert site.total() == 0


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
def test_tolerated_replay_is_not_needed_again(voters: tuple[NodeId, ...]) -> None:
    site = Site(voters=voters, replay_check="outcomes")
    site.add(1, 2)
    site.restart(NEW)
    site.add(5)
    site.settings["replay_check"] = "strict"
    site.restart()
    assert site.total() == 30
    assert not any(replica.counters.rebuilt for replica in site.replicas.values())


def lead_with_new_versions(site: Site) -> NodeId:
    """Replace a follower's packages, and make it the leader."""
    node = site.followers()[0].raft.id
    site.restart(NEW, node)
    site.add(1)
    site.elect().raft.transfer_leadership(node)
    return site.elect(node).raft.id


def test_new_leader_with_other_versions_makes_every_node_take_one_snapshot() -> None:
    site = Site()
    leader = site[lead_with_new_versions(site)]
    command = leader.snapshots.planned._replay_check.last_command_index
    site.rest(3)
    assert all(log.snapshot().index >= command for log in site.logs.values())
    assert leader.snapshots.planned.archive_goal(leader.raft.term - 1) == command
    site.add(2)
    site.rest(40)
    assert [replica.counters.snapshots for replica in site.replicas.values()] == [1, 1, 1]
    site.markers.clear()
    site.restart(NEW)
    assert site.total() == 20


def test_restarted_node_still_knows_that_the_archive_may_need_its_snapshot() -> None:
    site = Site()
    term = site[lead_with_new_versions(site)].raft.term
    site.rest(3)
    site.restart(NEW)
    for node, log in site.logs.items():
        assert site[node].snapshots.planned.archive_goal(term - 1) == log.snapshot().index > 0


def test_new_leader_with_the_same_versions_and_an_upgrade_after_a_snapshot_need_none() -> None:
    site = Site()
    site.add(1)
    site.restart()
    site.add(2)
    site.rest(3)
    assert not any(log.snapshot().index for log in site.logs.values())
    site.snapshot()
    site.restart(NEW)
    site.add(5)
    site.rest(3)
    assert not any(replica.counters.snapshots for replica in site.replicas.values())


@pytest.mark.parametrize("versions", [OLD, NEW])
def test_loss_before_that_snapshot_names_the_only_remedy(
    versions: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site()
    with monkeypatch.context() as patch:
        patch.setattr(Compaction, "request_snapshot", lambda _: None)
        lead_with_new_versions(site)
        site.add(2)
        site.rest(1)
    site.markers.clear()
    site.restart(versions)
    assert "no version can replay them all" in site.refusal()
    site.settings["replay_check"] = "outcomes"
    site.restart()
    site.settings["replay_check"] = "strict"
    site.restart()
    assert site.total() == 20


def test_old_versions_suffice_if_the_new_leader_has_run_no_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Compaction, "request_snapshot", lambda _: None)
    site = Site()
    lead_with_new_versions(site)
    site.rest(1)
    site.markers.clear()
    site.restart(NEW)
    assert "old versions" in site.refusal()
    site.restart(OLD)
    assert site.total() == 10


def test_halted_group_stays_quiet() -> None:
    site = Site()
    site.add(1)
    site.restart(NEW)
    before = site[1].raft.term, site[1].raft.log.last
    site.rest(30)
    assert (site[1].raft.term, site[1].raft.log.last) == before
    assert before[0] <= 6


def test_each_part_of_the_marker_fits_in_one_sector() -> None:
    assert CrashRecord.accepted_term.offset == 512  # type: ignore[attr-defined]
    assert ctypes.sizeof(CrashRecord) <= 1024

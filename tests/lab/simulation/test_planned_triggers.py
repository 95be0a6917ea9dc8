"""The runs with planned snapshots reach each trigger of a snapshot or a digest, and a seed repeats them."""

from dataclasses import replace

import pytest

from rayraft.lab.simulation import Feature, Simulation
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.planned_snapshots import PlannedSnapshots
from tests.lab.simulation.support import plans_with


@pytest.mark.long
def test_seed_repeats_its_replay_limits_idle_snapshots_and_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    triggers: list[tuple[str, float]] = []
    is_replay_too_long = Compaction._is_replay_too_long
    tick = PlannedSnapshots.tick

    def record_limit(self: Compaction) -> bool:
        is_due = is_replay_too_long(self)
        if is_due:
            triggers.append(("replay", self._raft.now))
        return is_due

    def record_tick(self: PlannedSnapshots) -> None:
        index, idle_at = self.index_to_verify, self._last_idle_at
        tick(self)
        if self.index_to_verify != index:
            triggers.append(("digest", self._raft.now))
        if self._last_idle_at != idle_at:
            triggers.append(("idle", self._raft.now))

    monkeypatch.setattr(Compaction, "_is_replay_too_long", record_limit)
    monkeypatch.setattr(PlannedSnapshots, "tick", record_tick)
    plan = next(plans_with(1, Feature.PLANNED_SNAPSHOTS))
    plan = replace(plan, snapshot_entries=1000, digest_entries=1000)  # so that the other triggers do not come first
    plan = replace(plan, clients=1, think_time=0.5, idle_snapshot_delay=0.1, max_replay_time=plan.apply_seconds)
    Simulation(plan).run()
    first_run = triggers.copy()
    triggers.clear()
    Simulation(plan).run()
    assert triggers == first_run
    assert {name for name, _ in triggers} == {"replay", "digest", "idle"}

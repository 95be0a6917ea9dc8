"""The supervisor keeps a group complete without a person."""

import os
import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.ray.client import lifelines
from rayraft.ray.discovery.names import find_nodes, find_supervisor
from rayraft.ray.spec import NodeReport
from rayraft.storage.event_log import read_events
from rayraft.storage.guards.identity import read_identity
from tests.ray.local_machines import alone, machines
from tests.ray.support import Ledger, assert_equal_states, running_nodes, signal_node
from tests.support import HANG_TIMEOUT, until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
EAGER = rayraft.Settings(replace_after=1.0, rebuild_after=1.0)
STORY = {  # without the loss of m3, because its node may be replaced before Ray notices
    "node 4 on machine m0 was promoted to voter",
    "node 3 on machine m3 was replaced by node 4 on machine m0",
    "machine m2 began draining",
    "node 2 on machine m2 was replaced by node 5 on machine m3",
}


def voters(handle: rayraft.Handle) -> tuple[int, ...]:
    found: tuple[int, ...] = handle.cluster.configuration().voters
    return found


def wait_for_voters(handle: rayraft.Handle, *wanted: int) -> None:
    try:
        until(lambda: voters(handle) == wanted, f"the voters {wanted}")
    except AssertionError as error:
        raise AssertionError(f"{error}; the supervisor says {handle.cluster.supervision()}") from None


def events_of(directory: Path) -> set[str]:
    """Return the first clause of each event that a node has stored."""
    return {re.split("[:,]", event.what)[0] for event in read_events(directory)}


def homes(handle: rayraft.Handle) -> dict[int, str]:
    reports = handle.cluster.status().items()
    return {node: str(found.home) for node, found in reports if isinstance(found, NodeReport)}


@pytest.mark.usefixtures("light_ray")
@pytest.mark.release
def test_group_replaces_nodes_on_lost_and_drained_machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A dead raylet refuses each check at once, and a slow one still has the full timeout for each.
    monkeypatch.setenv("RAY_health_check_period_ms", "300")
    alone(lose_and_drain_machines, tmp_path)


def lose_and_drain_machines(path: Path) -> None:
    options = {"data_dir": path / "{machine}", "placement": ["m1", "m2", "m3", "m0"], "timeout": HANG_TIMEOUT}
    with machines(4) as cluster:
        with pytest.raises(rayraft.NotEnoughMachines, match="has 4"):
            rayraft.start(Ledger, name="five", nodes=5, **options)
        ledger = rayraft.start(Ledger, name="heals", settings=EAGER, **options)
        assert homes(ledger) == {1: "m1", 2: "m2", 3: "m3"}
        assert sorted(found.parent.parent.name for found in path.rglob("identity")) == ["m1", "m2", "m3"]
        assert ledger.deposit("ann", 7) == 7

        cluster.lose("m3")
        away = (path / "m3").rename(path.with_name(f"{path.name}-m3"))  # its disk goes with it
        wait_for_voters(ledger, 1, 2, 4)
        until(lambda: running_nodes(ledger) == [1, 2, 4], what="the new node")
        assert (path / "m0" / "node-4" / "identity").exists()
        assert ledger.deposit("ann", 1) == 8
        with pytest.raises(rayraft.NotEnoughMachines, match="needs 2 more machines"):
            ledger.cluster.scale(5)

        ledger.cluster.transfer_leadership(2)
        applied = ledger.cluster.status()[2].replica.applied
        cluster.drain("m2")
        until(lambda: ledger.cluster.status()[2].replica.snapshot >= applied, "the draining node's snapshot")
        until(lambda: "no machine is free" in str(ledger.cluster.supervision()), "the supervisor's note")
        away.rename(path / "m3")
        cluster.add("m3")  # replaces m2; its own old node learns that it was removed
        wait_for_voters(ledger, 1, 4, 5)
        assert ledger.cluster.leader() != 2
        until(lambda: getattr(read_identity(path / "m3" / "node-3"), "removed", False), "that the old disk is told")
        assert ledger.deposit("ann", 1) == 9
        # The old nodes are removed before their actors end, which takes longer if the machine does not answer.
        until(lambda: sorted(find_nodes("heals")) == [1, 4, 5], "the end of the old nodes")
        current = rayraft.connect("heals")  # which knows the present members
        assert homes(current) == {1: "m1", 4: "m0", 5: "m3"}
        assert_equal_states(current)
        until(lambda: events_of(path / "m3" / "node-5") >= STORY, "the whole story on the newest node")
        ledger.cluster.shutdown()
        assert find_supervisor("heals") is None


def test_supervisor_survives_a_kill_and_revives_a_dead_actor_and_a_frozen_process(start_group: Start) -> None:
    rayraft.this_process()  # so that it keeps a lifeline to each node
    settings = rayraft.Settings(restart_after=5.0)
    # Three nodes, because a restarted supervisor learns about the group from those that are left.
    ledger = start_group(Ledger, "revived", settings=settings, supervise=True, timeout=HANG_TIMEOUT)
    assert ledger.deposit("ann", 7) == 7

    signal_node(ledger, 1, signal.SIGSTOP)
    until(lambda: "killing the unresponsive process" in str(ledger.cluster.supervision()), "the end of the process")
    assert ledger.deposit("ann", 1) == 8

    lifeline = lifelines.lifelines()._lifeline_by_node[("revived", 1), None]
    until(lambda: lifeline.is_open, "the lifeline")
    old_link, old_actor = lifeline._link, ledger.cluster.actor(1)
    supervisor = ray.get(find_supervisor("revived").pid.remote())
    os.kill(supervisor, signal.SIGKILL)
    ray.kill(old_actor, no_restart=True)
    until(lambda: lifeline.is_open and lifeline._link is not old_link, "a lifeline to the new actor")
    assert ledger.deposit("ann", 1) == 9
    assert find_nodes("revived")[1] != old_actor
    assert ray.get(find_supervisor("revived").pid.remote()) != supervisor
    assert voters(ledger) == (1, 2, 3)

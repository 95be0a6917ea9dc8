"""The supervisor keeps a group complete without a person."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.ray.names import find_nodes, find_supervisor
from rayraft.ray.supervisor import Supervisor
from rayraft.storage.identity import read_identity
from tests.ray.machines import alone, machines
from tests.ray.support import Ledger, assert_equal_states, running_nodes, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
EAGER = rayraft.Settings(replace_after=1.0, rebuild_after=1.0)


def voters(handle: rayraft.Handle) -> tuple[int, ...]:
    found: tuple[int, ...] = handle.cluster.configuration().voters
    return found


def wait_for_voters(handle: rayraft.Handle, *wanted: int) -> None:
    try:
        until(lambda: voters(handle) == wanted, f"the voters {wanted}")
    except AssertionError as error:
        raise AssertionError(f"{error}; the supervisor says {handle.cluster.supervision()}") from None


@pytest.mark.slow
def test_node_on_a_lost_machine_is_replaced_and_retired_on_return(tmp_path: Path) -> None:
    alone(lose_a_machine, tmp_path)


def lose_a_machine(path: Path) -> None:
    with machines(4) as cluster:
        ledger = rayraft.start(
            Ledger,
            name="heals",
            data_dir=path / "{machine}",
            placement=["m1", "m2", "m3", "m0"],
            settings=EAGER,
            timeout_s=60,
        )
        ledger.deposit("ann", 7)
        cluster.lose("m3")
        (path / "m3").rename(path.with_name(f"{path.name}-m3"))  # its disk goes with it
        wait_for_voters(ledger, 1, 2, 4)
        until(lambda: running_nodes(ledger) == [1, 2, 4], what="the new node")
        assert (path / "m0" / "node-4" / "identity").exists()
        assert ledger.deposit("ann", 1) == 8

        cluster.lose("m2")  # and no machine is free
        refused = "no machine is free"
        until(lambda: refused in str(ledger.cluster.supervision()), f"the words: {refused}")
        assert ledger.deposit("ann", 1) == 9

        (path / "m2").rename(path.with_name(f"{path.name}-m2"))
        path.with_name(f"{path.name}-m3").rename(path / "m3")
        cluster.add("m3")  # replaces m2; its own old node learns that it was removed
        wait_for_voters(ledger, 1, 4, 5)

        def told() -> bool:
            identity = read_identity(path / "m3" / "node-3")
            return identity is not None and identity.removed

        until(told, "that the old disk is told")
        assert ledger.deposit("ann", 1) == 10
        # The old nodes are removed before their actors end, which takes longer if the machine does not answer.
        until(lambda: sorted(find_nodes("heals")) == [1, 4, 5], "the end of the old nodes")
        assert_equal_states(rayraft.connect("heals"))  # which knows the present members
        ledger.cluster.shutdown()
        assert find_supervisor("heals") is None


@pytest.mark.slow
def test_a_group_leaves_a_machine_that_is_drained(tmp_path: Path) -> None:
    alone(drain_a_machine, tmp_path)


def drain_a_machine(path: Path) -> None:
    with machines(4) as cluster:
        ledger = rayraft.start(
            Ledger, name="leaves", data_dir=path / "{machine}", placement=["m1", "m2", "m3", "m0"], timeout_s=60
        )
        ledger.deposit("ann", 7)
        ledger.cluster.transfer_leadership(3)
        cluster.drain("m3")
        wait_for_voters(ledger, 1, 2, 4)
        assert ledger.cluster.leader() in (1, 2)
        other = rayraft.start(Ledger, name="comes", data_dir=path / "{machine}" / "other", timeout_s=60)
        assert other.cluster.found is not None
        assert {str(place) for place in other.cluster.found.places.values()} == {"m0", "m1", "m2"}
        assert ledger.deposit("ann", 1) == 8


@pytest.mark.slow
def test_node_that_lost_its_disk_is_replaced_only_once_even_with_two_supervisors(
    start_group: Start, tmp_path: Path
) -> None:
    ledger = start_group(Ledger, "twins", settings=EAGER, supervise=True, timeout_s=60)
    second = ray.remote(num_cpus=0)(Supervisor).remote("twins", EAGER.rules)
    ledger.deposit("ann", 7)
    ray.kill(ledger.cluster.actor(3), no_restart=True)
    shutil.rmtree(tmp_path / "twins" / "node-3")
    until(lambda: 3 not in voters(ledger) and len(voters(ledger)) == 3, "a new third voter")
    until(lambda: ledger.cluster.configuration().learners == (), "the end of the twin's attempt")
    assert len(voters(ledger)) == 3
    until(lambda: sorted(find_nodes("twins")) == sorted(voters(ledger)), "the end of the others")
    assert ledger.balance_of("ann") == 7
    ray.kill(second, no_restart=True)
    ledger.cluster.shutdown()


@pytest.mark.slow
def test_supervisor_survives_a_kill_and_recreates_a_dead_node_actor(start_group: Start) -> None:
    ledger = start_group(Ledger, "phoenixes", supervise=True, timeout_s=60)
    until(lambda: getattr(ledger.cluster.supervision(), "looks", 0), what="a first look")
    supervisor = find_supervisor("phoenixes")
    assert supervisor is not None
    pid = ray.get(supervisor.pid.remote(), timeout=60)
    os.kill(pid, signal.SIGKILL)
    ray.kill(ledger.cluster.actor(2), no_restart=True)
    until(lambda: 2 not in find_nodes("phoenixes"), what="the end of node 2's actor")
    until(lambda: 2 in find_nodes("phoenixes"), "a new actor of node 2")
    until(lambda: 2 in running_nodes(rayraft.connect("phoenixes")), what="node 2")
    assert ray.get(find_supervisor("phoenixes").pid.remote(), timeout=60) != pid
    assert voters(ledger) == (1, 2, 3)
    ledger.cluster.shutdown()


class Stubborn(Ledger):
    """Loading it hangs once, in C and with the interpreter lock, so nothing in its process can help."""

    def __init__(self, trap: str) -> None:
        super().__init__()
        self.trap = trap

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.trap)
            ctypes.PyDLL(None).pause()


@pytest.mark.slow
@pytest.mark.usefixtures("no_planned_snapshots")
def test_supervisor_restarts_a_process_that_hangs_at_startup(start_group: Start, tmp_path: Path) -> None:
    trap = tmp_path / "trap"
    settings = rayraft.Settings(restart_after=10.0)
    ledger = start_group(Stubborn, "stubborn", args=(str(trap),), settings=settings, supervise=True, timeout_s=60)
    ledger.deposit("ann", 7)
    trap.touch()
    signal_node(ledger, 3)
    until(lambda: not trap.exists(), what="the trap")
    until(lambda: 3 in running_nodes(ledger), "node 3 after its process was ended")
    assert "killing the unresponsive process of node 3" in str(ledger.cluster.supervision())
    assert voters(ledger) == (1, 2, 3)
    assert ledger.deposit("ann", 1) == 8
    assert_equal_states(ledger)
    ledger.cluster.shutdown()


@pytest.mark.slow
def test_supervisor_restarts_a_frozen_process(start_group: Start) -> None:
    ledger = start_group(Ledger, "frozen", settings=rayraft.Settings(restart_after=5.0), supervise=True, timeout_s=60)
    ledger.deposit("ann", 7)
    signal_node(ledger, ledger.cluster.leader(), signal.SIGSTOP)
    until(lambda: "killing the unresponsive process" in str(ledger.cluster.supervision()), "the end of the process")
    until(lambda: running_nodes(ledger) == [1, 2, 3], "three nodes")
    assert ledger.deposit("ann", 1) == 8
    assert_equal_states(ledger)
    ledger.cluster.shutdown()

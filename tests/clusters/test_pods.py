"""Machines come back under other addresses, and nodes follow their disks."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.ray.cluster import Origin
from rayraft.ray.names import actor_names
from rayraft.ray.operate import provisioning
from tests.clusters.support import WAIT_TIMEOUT, WORKERS, homes, live_actors, pods, wait_for_homes
from tests.ray.machines import alone
from tests.ray.support import Ledger, Marker
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def start(data_dir: Path, cls: type = Ledger, **options: Any) -> Any:
    defaults = {"name": "bank", "placement": WORKERS, "timeout_s": WAIT_TIMEOUT, "start_timeout_s": WAIT_TIMEOUT}
    return rayraft.start(cls, data_dir=data_dir, **defaults | options)


@pytest.mark.parametrize("links", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_rolling_replacement_fails_no_call_and_rebuilds_no_node(tmp_path: Path, links: bool) -> None:
    alone(partial(replace_in_turn, links), tmp_path)


def replace_in_turn(links: bool, path: Path) -> None:
    """Each pod has a volume of its own, which is attached to its successor after that has joined Ray."""
    volumes = path / "mounted"
    with pods(3) as cluster:
        ledger = start(volumes / "{machine}", settings=rayraft.Settings(links=links))
        with Marker(ledger, "load") as load:
            for old in [*cluster.nodes]:
                load.wait_for_more(20)
                cluster.remove(old)
                (volumes / old).rename(path / "detached")
                (path / "detached").rename(volumes / cluster.add())
                wait_for_homes(ledger.cluster, {*cluster.nodes})
            load.wait_for_more(20)
        load.assert_exactly_once()
        assert ledger.cluster.configuration().voters == (1, 2, 3)
        assert live_actors()["bank:supervisor"] in {node.node_id for node in cluster.nodes.values()}


@pytest.mark.slow
def test_groups_recover_after_all_pods_are_replaced_at_once(tmp_path: Path) -> None:
    alone(recreate, tmp_path)


def recreate(path: Path) -> None:
    with pods(3) as cluster:
        alone_ = start(path / "alone", name="alone", supervise=False)
        alone_.deposit("ann", 1)
        sharded = start(path / "sharded", rayraft.KeyValue, name="kv", shards=2)
        for key in range(20):
            sharded.put(f"key-{key}", key)
        for old in [*cluster.nodes]:
            cluster.remove(old)
        cluster.add(installed=False, labels={})
        new = {cluster.add() for _ in range(3)}
        assert [sharded.get(f"key-{key}") for key in range(20)] == [*range(20)]
        for shard in sharded.cluster:
            wait_for_homes(shard, new)
            assert shard.configuration().voters == (1, 2, 3)
        assert sum(name.startswith("kv:nodes-") for name in actor_names()) == 3, "shards still share their hosts"
        assert start(path / "alone", name="alone", supervise=False).balance_of("ann") == 1
        assert alone_.deposit("ann", 1) == 2, "an old handle follows, too"


@pytest.mark.slow
def test_node_moves_to_a_new_machine_with_its_original_disk_but_not_with_a_copy(tmp_path: Path) -> None:
    alone(copy_and_drain, tmp_path)


def copy_and_drain(path: Path) -> None:
    volumes = path / "mounted"
    with pods(3) as cluster:
        ledger = start(volumes / "{machine}", settings=rayraft.Settings(replace_after=15.0))
        ledger.deposit("ann", 1)
        lost = homes(ledger.cluster)[3]
        cluster.remove(lost)
        (volumes / lost).rename(path / "lost")
        shutil.copytree(path / "lost", path / "copy")
        (path / "copy").rename(volumes / cluster.add())
        until(lambda: ledger.cluster.configuration().voters == (1, 2, 4), "a rebuild")

        ledger.cluster.shutdown()

        ledger = start(path / "shared", name="shared")
        ledger.deposit("ann", 1)
        spare, drained = cluster.add(), homes(ledger.cluster)[ledger.cluster.leader()]
        cluster.drain(drained)
        wait_for_homes(ledger.cluster, {*cluster.nodes} - {drained})
        assert spare in homes(ledger.cluster).values()
        assert ledger.cluster.configuration().voters == (1, 2, 3)
        assert ledger.deposit("ann", 1) == 2


@pytest.mark.slow
def test_group_resuming_on_a_new_ray_cluster_waits_for_workers_instead_of_using_the_head(tmp_path: Path) -> None:
    alone(resume_late, tmp_path)


def resume_late(path: Path) -> None:
    """As from one Slurm job to the next, the data is under the names of the former machines."""
    data = path / "{machine}" / "bank"
    with pods(3):
        start(data).deposit("ann", 1)
    with pods(0, first=21) as cluster, ThreadPoolExecutor(1) as program:
        with pytest.raises(rayraft.NotEnoughMachines, match=r"no machine for nodes 1, 2, 3: the data is visible on"):
            start(data, start_timeout_s=3.0)
        waits: list[str] = []
        provisioning._report_progress = waits.append
        provisioning.LATE_MACHINE_GRACE_SECONDS = WAIT_TIMEOUT
        starting = program.submit(start, data, create=False)
        until(lambda: waits or starting.done())
        workers = {cluster.add() for _ in range(3)}
        ledger = starting.result()
        assert waits[0] == f"'bank' is waiting for 3 more machines to join the Ray cluster, with its data in {data}"
        assert (ledger.cluster.found.origin, ledger.balance_of("ann")) == (Origin.RESUMED, 1)
        assert set(homes(ledger.cluster).values()) == workers
        assert start(data).cluster.found.origin is Origin.RUNNING
        with pytest.raises(rayraft.NoSuchGroup, match="create=False"):
            start(path / "not-mounted", name="other", create=False)
        assert not (path / "not-mounted").exists()


def test_machine_without_rayraft_is_ignored_and_does_not_block_repair(tmp_path: Path) -> None:
    alone(other_image, tmp_path)


def other_image(path: Path) -> None:
    with pods(2) as cluster:
        foreign = cluster.add(installed=False)
        with pytest.raises(rayraft.NotEnoughMachines, match=f"rayraft cannot be imported on {foreign}: install it"):
            start(path)
        ledger = start(path, placement=None, settings=rayraft.Settings(rebuild_after=1.0))
        assert foreign not in homes(ledger.cluster).values()
        ledger.deposit("ann", 1)
        shutil.rmtree(path / "node-2", ignore_errors=True)  # the running node may recreate its event log
        until(lambda: ledger.cluster.configuration().voters == (1, 3, 4), "a rebuild")
        with pytest.raises(rayraft.NotEnoughMachines, match=f"rayraft cannot be imported on {foreign}"):
            ledger.cluster.add_node()
        assert ledger.balance_of("ann") == 1

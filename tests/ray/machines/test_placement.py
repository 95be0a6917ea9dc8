"""Placement on a Ray cluster of one machine. `test_supervisor.py` has several."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.ray import session
from rayraft.ray.admin import notices
from rayraft.ray.startup import start
from tests.ray.support import Ledger, running_nodes
from tests.support import HANG_TIMEOUT

pytestmark = pytest.mark.cluster


def test_too_few_machines_are_refused_before_anything_is_written(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "job_owns_ray_cluster", lambda: False)
    with pytest.raises(
        rayraft.NotEnoughMachines, match=r"needs 3 machines, .* has 1 .*max_workers.*allow_colocated=True"
    ):
        rayraft.start(Ledger, name="crowd", data_dir=tmp_path / "crowd")
    assert not (tmp_path / "crowd").exists()
    with pytest.raises(rayraft.NoSuchGroup):
        rayraft.connect("crowd")


def test_task_counts_as_part_of_the_program_that_started_a_local_ray(ray_cluster: None) -> None:
    @ray.remote(num_cpus=0)
    def ownership() -> tuple[bool, bool]:
        return session.owns_ray_cluster(), session.job_owns_ray_cluster()

    assert session.owns_ray_cluster()
    assert ray.get(ownership.remote(), timeout=HANG_TIMEOUT) == (False, True)


def test_nodes_are_colocated_by_default_on_a_self_started_local_ray(
    start_group: Callable[..., rayraft.Handle], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notices.log, "hasHandlers", lambda: False)  # as in a plain script
    ledger = start_group(Ledger, "laptop", allow_colocated=False)
    assert ledger.cluster.add_node() == 4
    assert running_nodes(ledger) == [1, 2, 3, 4]
    (line,) = capsys.readouterr().err.splitlines()
    assert re.fullmatch(r"rayraft: 'laptop': a new group in /.*/laptop; its 3 nodes share the machine \S+", line)

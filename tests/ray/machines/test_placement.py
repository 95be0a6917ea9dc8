"""Placement on a Ray cluster of one machine. `test_supervisor.py` has several."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

import rayraft
from rayraft.ray.admin import notices
from rayraft.ray.startup import start
from tests.ray.support import Ledger, running_nodes

pytestmark = pytest.mark.cluster


def test_too_few_machines_are_refused_before_anything_is_written(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "owns_ray_cluster", lambda: False)
    with pytest.raises(rayraft.NotEnoughMachines, match=r"needs 3 machines, .* has 1 .*allow_colocated=True"):
        rayraft.start(Ledger, name="crowd", data_dir=tmp_path / "crowd")
    assert not (tmp_path / "crowd").exists()
    with pytest.raises(rayraft.NoSuchGroup):
        rayraft.connect("crowd")


def test_nodes_are_colocated_by_default_on_a_self_started_local_ray(
    start_group: Callable[..., rayraft.Handle], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notices.log, "hasHandlers", lambda: False)  # as in a plain script
    ledger = start_group(Ledger, "laptop", allow_colocated=False)
    assert ledger.cluster.add_node() == 4
    assert running_nodes(ledger) == [1, 2, 3, 4]
    (line,) = capsys.readouterr().err.splitlines()
    assert re.fullmatch(r"rayraft: 'laptop': a new group in /.*/laptop; its 3 nodes share the machine \S+", line)

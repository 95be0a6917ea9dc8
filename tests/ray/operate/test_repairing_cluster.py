"""A command ends the process of every node of a real group, and the ways to go on."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.errors import CommandFailed
from tests.replica.test_failed_rollback import Bank
from tests.support import until

pytestmark = pytest.mark.cluster


class Pictures:
    made = 0

    @rayraft.command
    def shrink(self, picture: str) -> int:
        if picture == "broken.png":
            os._exit(139)  # stands for a segmentation fault in a C library
        self.made = self.made + 1
        return self.made


class Mended:
    """The class after it was edited."""

    made = 0

    @rayraft.command
    def shrink(self, picture: str) -> int:
        self.made = self.made + (1 if picture != "broken.png" else 100)
        return self.made


class Fragile:
    @rayraft.command
    def load(self, crash_if_exists: str) -> None:
        if os.path.exists(crash_if_exists):
            os._exit(139)


@pytest.mark.long
@pytest.mark.usefixtures("no_planned_snapshots")
def test_start_reports_a_command_that_crashes_the_node_on_replay(
    start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    handle = start_group(Fragile, "fragile", nodes=1)
    handle.load(str(tmp_path / "flag"))
    handle.cluster.shutdown()
    (tmp_path / "flag").touch()
    handle = start_group(Fragile, "fragile", nodes=1, start_timeout_s=180)
    assert "load(" in handle.cluster.found.stuck


def are_stuck(handle: rayraft.Handle) -> bool:
    found = [getattr(report, "replica", None) for report in handle.cluster.status().values()]
    return all(replica is not None and replica.stuck is not None for replica in found)


@pytest.mark.slow
def test_atomic_command_that_cannot_be_rolled_back_can_be_skipped(start_group: Callable[..., rayraft.Handle]) -> None:
    bank = start_group(Bank, "bank", timeout_s=300)
    bank.deposit(10)
    overdraft = bank.withdraw.remote(30)
    until(lambda: are_stuck(bank), "that all are stuck")
    assert bank.cluster.skip_command() == "withdraw(30)"
    with pytest.raises(CommandFailed, match="was skipped by an operator"):
        overdraft.result()
    assert bank.deposit(1) == 11


Mended.__name__ = Mended.__qualname__ = "Pictures"


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_poison_command_is_reported_and_can_be_skipped_or_fixed(
    nodes: int, start_group: Callable[..., rayraft.Handle], caplog: pytest.LogCaptureFixture
) -> None:
    handle = start_group(Pictures, "pictures", nodes=nodes, timeout_s=60)
    assert handle.shrink("a.png") == 1
    broken = handle.options(timeout_s=300).shrink.remote("broken.png")  # it must outlast several restarts
    until(lambda: are_stuck(handle), "that all are stuck")
    for report in handle.cluster.status().values():
        assert "shrink('broken.png')" in str(getattr(report, "error", None))
    address = rayraft.ray.names.ray.get_runtime_context().gcs_address
    shown = CliRunner().invoke(app, ["status", "pictures", "--address", address]).output
    assert shown.count("shrink('broken.png')") == 1
    assert "stuck" in shown
    assert handle.cluster.skip_command() == "shrink('broken.png')"
    with pytest.raises(CommandFailed, match="was skipped by an operator"):
        broken.result(timeout_s=60)
    assert handle.shrink("b.png") == 2

    handle.shrink.remote("broken.png")
    until(lambda: are_stuck(handle), "that all are stuck")
    handle.cluster.shutdown()
    handle = start_group(Pictures, "pictures", nodes=nodes)
    assert "shrink('broken.png')" in handle.cluster.found.stuck
    assert "is running but unavailable" in caplog.text
    handle.cluster.shutdown()
    handle = start_group(Mended, "pictures", nodes=nodes, timeout_s=60)
    assert "now runs the edited code" in caplog.text
    assert handle.shrink("c.png") == 103
    assert len({state for _, state in handle.cluster.wait_until_equal().values()}) == 1

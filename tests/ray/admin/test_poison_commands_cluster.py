"""A command ends the process of every node of a real group, and the ways to go on."""

import os
from collections.abc import Callable

import pytest
import ray
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.errors import BadCall, CommandFailed
from tests.support import until

pytestmark = pytest.mark.cluster


class Pictures:
    made = 0

    @rayraft.command
    def shrink(self, picture: str) -> int:
        if picture == "broken.png":
            os._exit(139)  # stands for a segmentation fault in a C library
        if picture == "last.png":
            ray.actor.exit_actor()
        self.made = self.made + 1
        return self.made


class Mended:
    """The class after it was edited."""

    made = 0

    @rayraft.command
    def shrink(self, picture: str) -> int:
        self.made = self.made + (1 if picture != "broken.png" else 100)
        return self.made


def are_stuck(handle: rayraft.Handle) -> bool:
    found = [getattr(report, "replica", None) for report in handle.cluster.status().values()]
    return all(replica is not None and replica.stuck is not None for replica in found)


Mended.__name__ = Mended.__qualname__ = "Pictures"


def test_poison_command_is_reported_and_can_be_skipped_or_fixed(
    start_group: Callable[..., rayraft.Handle], caplog: pytest.LogCaptureFixture
) -> None:
    handle = start_group(Pictures, "pictures", nodes=1, timeout=60)
    assert handle.shrink("a.png") == 1
    broken = handle.options(timeout=300).shrink.remote("broken.png")  # it must outlast several restarts
    until(lambda: are_stuck(handle), "that all are stuck")
    for report in handle.cluster.status().values():
        assert "shrink('broken.png')" in str(getattr(report, "error", None))
    address = rayraft.ray.discovery.names.ray.get_runtime_context().gcs_address
    shown = CliRunner().invoke(app, ["status", "pictures", "--address", address]).output
    assert shown.count("shrink('broken.png')") == 1
    assert "stuck" in shown
    assert handle.cluster.skip_command() == "shrink('broken.png')"
    with pytest.raises(CommandFailed, match="was skipped by an operator"):
        broken.result(timeout=60)
    with pytest.raises(BadCall, match="exit_actor"):
        handle.shrink("last.png")
    assert handle.shrink("b.png") == 2

    handle.shrink.remote("broken.png")
    until(lambda: are_stuck(handle), "that all are stuck")
    handle.cluster.shutdown()
    handle = start_group(Pictures, "pictures", nodes=1)
    assert "shrink('broken.png')" in handle.cluster.found.stuck
    assert "is running but unavailable" in caplog.text
    handle.cluster.shutdown()
    handle = start_group(Mended, "pictures", nodes=1, timeout=60)
    assert "now runs the edited code" in caplog.text
    assert handle.shrink("c.png") == 103

"""The remedies that the errors of `start` and `restore` name work when they are followed literally."""

import json
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray
from typer.testing import CliRunner

import rayraft
from rayraft.cli import all_commands
from rayraft.cli.common import app
from rayraft.ray import settings
from rayraft.ray.admin.actors import restart_process
from rayraft.ray.sharding.object_cluster import find_groups
from rayraft.ray.startup import restore
from tests.ray.local_machines import alone
from tests.support import until

Start = Callable[..., Any]


def run(*arguments: object) -> str:
    all_commands()
    result = CliRunner().invoke(app, [*map(str, arguments)])
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout


def test_remedies_for_mismatched_arguments_and_used_directories(
    start_group: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(cls: type = rayraft.KeyValue, name: str = "shop", **options: Any) -> Any:
        return start_group(cls, name, **{"nodes": 1, "data_dir": tmp_path / "shop", **options})

    def restore_copy(**options: Any) -> Any:
        options = {"name": "copy", "nodes": 1, "data_dir": tmp_path / "copy", "supervise": False, **options}
        return rayraft.restore(tmp_path / "backup", **options)

    def follow(*cases: tuple[Callable[[], Any], str]) -> None:
        """Each of these remedies amounts to the default arguments, which the caller then uses."""
        for mistake, remedy in cases:
            with pytest.raises(rayraft.RayraftError, match=remedy):
                mistake()

    start_group.names.append("copy")  # type: ignore[attr-defined]
    follow((partial(start, create=False), "once with create=True"))
    (shop := start()).put("key", 7)
    shop.cluster.backup(tmp_path / "backup")
    follow(
        (partial(start, nodes=3), r"pass nodes=1, resize it with .*scale\(3\), or choose another name and data_dir"),
        (partial(start, nodes=2), "pass nodes=1, or choose"),
        (partial(start, data_dir=tmp_path / "other"), "Pass its data_dir"),
        (partial(start, rayraft.Coordinator), "another name and data_dir for a new group, or upgrade"),
        (partial(start, shards=2), "without shards="),
        (partial(start, name="other"), "start it with name='shop'"),
        (partial(restore_copy, name="shop"), "an unused name and an empty data_dir"),
    )
    assert start().get("key") == 7
    assert shop.cluster.shutdown() is True
    follow(
        (partial(start, rayraft.Coordinator), "Start it with its initial class"),
        (partial(restore_copy, name="shop", data_dir=tmp_path / "shop"), "Choose another data_dir"),
    )
    assert start().get("key") == 7
    with monkeypatch.context() as patch:  # the nodes have directories by then
        patch.setattr(restore, "errors_by_node", lambda _: {1: TimeoutError("silent")})
        follow((restore_copy, "restore the backup again"))
    assert (copy := restore_copy()).get("key") == 7
    assert str(copy.cluster.found).startswith("restored from a backup")


def leave_refusals(root: Path) -> None:
    class Meters:
        def __init__(self) -> None:
            self.totals: dict[str, int] = {}

        @rayraft.command
        def add(self, amount: int) -> None:
            import units

            self.totals["all"] = self.totals.get("all", 0) + amount * units.SCALE

        @rayraft.query
        def total(self) -> int:
            return self.totals["all"]

    def install(version: int) -> None:
        (packages / "units.py").write_text(f"SCALE = 1  # {version}\n")

    def start(**options: Any) -> Any:
        where = {"data_dir": root / "data", "archive": root / "archive"}
        return rayraft.start(Meters, name="meters", nodes=1, supervise=False, **where, **options)

    def crash_into(version: int) -> None:
        start().add(1)
        [group] = find_groups("meters")
        group.flush_archive()
        install(version)
        restart_process(group.actor(1))
        until(
            lambda: any(
                getattr(each, "replica", None) and each.replica.replay_refusal for each in group.status().values()
            )
        )

    (packages := root / "site-packages").mkdir()
    os.environ["PYTHONPATH"] = os.pathsep.join([str(packages), os.environ.get("PYTHONPATH", "")])
    settings.IDLE_SNAPSHOT_DELAY_SECONDS = None
    address = ray.init("local", num_cpus=1, include_dashboard=False).address_info["gcs_address"]
    try:
        install(1)
        crash_into(2)
        copy = ["restore", root / "archive", "--name", "copy", "--nodes", 1, "--data-dir", root / "copy"]
        with pytest.raises(rayraft.ReplayRefused, match=r"--replay-check outcomes.*needs an empty data_dir"):
            rayraft.restore(root / "archive", name="copy", nodes=1, data_dir=root / "copy")
        shutil.rmtree(root / "copy")
        run(*copy, "--replay-check", "outcomes", "--address", address)
        assert rayraft.connect("copy").total() == 1
        assert json.loads(run("shutdown", "copy", "--json")) == {"name": "copy", "snapshot": True}

        install(1)
        assert start().total() == 1
        crash_into(2)
        run("retry", "meters", "--replay-check", "outcomes")
        assert rayraft.connect("meters").total() == 2
        assert rayraft.connect("meters").cluster.shutdown()

        crash_into(3)
        assert start(settings=rayraft.Settings(replay_check="outcomes")).total() == 3
    finally:
        ray.shutdown()


@pytest.mark.cluster
@pytest.mark.usefixtures("light_ray")
@pytest.mark.release
def test_remedies_for_a_refused_replay_work_while_the_nodes_are_running(tmp_path: Path) -> None:
    alone(leave_refusals, tmp_path)

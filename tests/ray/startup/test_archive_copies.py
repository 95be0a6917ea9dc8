"""Workflows in a copy of a coordinator: they resume after a backup, and pause after an archive."""

import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import rayraft
from tests.support import until

Start = Callable[..., Any]


def test_workflows_pause_in_every_copy_and_continue_in_a_resumed_original(
    start_group: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    archive = tmp_path / "archive"
    coord = start_group(rayraft.Coordinator, "original", nodes=1, archive=archive)
    run_is_paused_in_a_copy_from_a_backup(start_group, coord, tmp_path)
    run_is_paused_in_a_copy_from_the_archive(start_group, coord, archive, caplog)

    shutil.rmtree(tmp_path / "original")
    continued = rayraft.Flow(start_group(rayraft.Coordinator, "original", nodes=1, archive=archive), "approval")
    assert "paused" not in continued.status()


def run_is_paused_in_a_copy_from_a_backup(start_group: Start, coord: Any, tmp_path: Path) -> None:
    backup, executed = tmp_path / "coord.backup", list[str]()

    @rayraft.step
    def work(name: str) -> str:
        executed.append(name)
        if executed == ["first", "second"]:  # while this process holds the run
            with ThreadPoolExecutor(1) as pool:
                pool.submit(coord.cluster.backup, backup).result()
        return name

    def workflow() -> list[str]:
        return [work("first"), work("second")]

    assert rayraft.Flow(coord, "run", workflow).result(120) == ["first", "second"]
    start_group.names.append("copy")  # type: ignore[attr-defined]
    copy = rayraft.restore(backup, name="copy", data_dir=tmp_path / "copy", nodes=1, supervise=False)
    restored = rayraft.Flow(copy, "run", workflow)
    assert "paused" in restored.status()
    assert executed == ["first", "second"]
    assert rayraft.Flows(copy).resume() == 1
    assert restored.result(120) == ["first", "second"]
    assert executed == ["first", "second", "second"]


def run_is_paused_in_a_copy_from_the_archive(
    start_group: Start, coord: Any, archive: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def approval() -> Any:
        return rayraft.receive()

    started = rayraft.Flow(coord, "approval", approval).start()
    until(lambda: started.status()["state"] == "resting")
    coord.cluster.shutdown()

    start_group.names.append("clone")  # type: ignore[attr-defined]
    clone = rayraft.restore(archive, name="clone", data_dir=archive.with_name("clone"), nodes=1, supervise=False)
    assert "1 workflow run(s) or schedule(s) of 'clone' are paused" in caplog.text
    assert all(f'`rayraft flows resume {name} ""`' in caplog.text for name in ("copy", "clone"))
    inherited = rayraft.Flow(clone, "approval")
    inherited.send("in the copy")
    assert "paused" in inherited.status()
    assert rayraft.Flows(clone).resume() == 1
    assert inherited.result(120) == "in the copy"

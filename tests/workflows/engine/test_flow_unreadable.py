"""A retry keeps an unreadable message, and repeats a step only if its outcome is still unreadable."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rayraft import Flow, receive, step
from rayraft.client.handle import Handle
from rayraft.errors import FlowStopped
from tests.workflows.support import anew, coord, crash, do, drain, kept, log  # noqa: F401

__all__ = ["coord"]  # fixtures


class FileContent:
    """Can be unpickled only while its file exists."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.read_text, (self.path,)


@pytest.mark.parametrize("is_fixed", [True, False])
def test_retry_keeps_an_unreadable_message(coord: Handle, tmp_path: Path, is_fixed: bool) -> None:
    run = Flow(coord, "approval", lambda: receive())
    run.start().send(FileContent(tmp_path / "message"))
    run.send("second")
    drain(coord)
    for _ in range(2):
        assert run.retry()
        drain(coord)
        assert "run.retry(step=1, discard_messages=True)" in run.status()["error"]
    if is_fixed:
        (tmp_path / "message").write_text("first")
    assert run.retry() if is_fixed else run.retry(step=1, discard_messages=True)
    drain(coord)
    assert run.result() == ("first" if is_fixed else "second")


def test_retry_does_not_repeat_a_step_whose_result_is_readable_again(coord: Handle, tmp_path: Path) -> None:
    @step(spill_dir=tmp_path / "mount")
    def export() -> bytes:
        log.do("export")
        return bytes(200_000)

    def report() -> None:
        export()
        do("middle")
        do("end")

    (tmp_path / "mount").mkdir()
    for next_step in ("middle", "end"):  # the first retry does not cover the second outage
        crash(Flow(coord, "report", report), before=next_step)
        (tmp_path / "mount").rename(tmp_path / "away")
        with pytest.raises(FlowStopped, match="cannot be read"):
            Flow(coord, "report", report).result()
        (tmp_path / "away").rename(tmp_path / "mount")
        assert Flow(coord, "report").retry()
    Flow(coord, "report", report).result()
    assert log == ["export", "middle", "end"]


@pytest.mark.parametrize("is_fixed", [True, False])
@pytest.mark.parametrize("has_cleanup_begun", [True, False])
def test_retry_of_a_cancelled_run_discards_only_what_is_still_unreadable(
    coord: Handle, tmp_path: Path, is_fixed: bool, has_cleanup_begun: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @step(spill_dir=tmp_path / "mount")
    def export() -> bytes:
        log.do("export")
        return bytes(200_000)

    def report() -> Any:
        export()
        try:
            return receive()
        except asyncio.CancelledError:
            do("refund")
            receive()
            raise

    (tmp_path / "mount").mkdir()
    run = Flow(coord, "report", report).start()
    drain(coord)
    run.cancel()
    if has_cleanup_begun:
        drain(coord)
        run.send("go")
    (file,) = (each for each in tmp_path.rglob("*") if each.is_file())
    file.rename(tmp_path / "away")
    drain(coord)
    assert "cannot be read" in run.status()["error"]
    if is_fixed:
        (tmp_path / "away").rename(file)
    assert run.retry()
    run.send("go")
    drain(coord)
    assert run.result() == "go"
    assert (log.count("export"), log.count("refund")) == (1 if is_fixed else 2, has_cleanup_begun)
    assert ("discarded the outcome of" in caplog.text) != is_fixed

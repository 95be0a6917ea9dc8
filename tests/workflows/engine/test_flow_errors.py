"""A replay sees the same exception as the first execution, whatever its size, or the run stops."""

import asyncio
import builtins
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rayraft import Flow, FlowStopped, step
from rayraft.client.handle import Handle
from rayraft.workflows.outcomes import COMMAND_OVERHEAD_BYTES, DEFAULT_MAX_PAYLOAD_BYTES, pack_error, unpack
from tests.coordination.support import Processes
from tests.workflows.support import anew, crash, do, kept, log, serve  # noqa: F401

LIMIT = DEFAULT_MAX_PAYLOAD_BYTES
GROUP: Any = getattr(builtins, "ExceptionGroup", None)
needs_groups = pytest.mark.skipif(GROUP is None, reason="exception groups need Python 3.11")
STEP_KINDS = ["local", "async", "remote", "mutating"]


@dataclass
class Response:
    status: int
    body: bytes


class StatusError(Exception):
    """Pickle cannot recreate this class from its ``args``."""

    def __init__(self, message: str, *, response: Response) -> None:
        super().__init__(message)
        self.response = response


def status_error(size: int) -> StatusError:
    return StatusError("not found", response=Response(404, bytes(size)))


def fail(size: int, attempts: list[int] | None = None) -> None:
    log.do("fail")
    if attempts is not None:
        attempts.append(size)
    raise status_error(size)


async def fail_async(size: int) -> None:
    fail(size)


def call_failing(kind: str, coord: Handle, size: int, spill_dir: Path | None = None) -> Callable[[], Any]:
    async def in_loop() -> None:
        await step(fail_async, spill_dir=spill_dir)(size)

    return {
        "local": lambda: step(fail, spill_dir=spill_dir)(size),
        "async": lambda: asyncio.run(in_loop()),
        "remote": lambda: step(fail, spill_dir=spill_dir).remote(size).result(),
        "mutating": lambda: step(fail, spill_dir=spill_dir)(size, []),
        "child": lambda: Flow(coord, "child", fail, size).result(),
    }[kind]


def crashed_after(coord: Handle, call: Callable[[], Any]) -> Flow:
    """Return a run that has caught the error of ``call`` and then crashed."""

    def main() -> None:
        try:
            call()
        except Exception as error:
            response = getattr(error, "response", None)
            log.do((type(error).__name__, response and len(response.body)))
        do("end")

    crash(run := Flow(coord, "main", main), before="end")
    return run


@pytest.mark.parametrize("size", [100_000, 3 << 20])
@pytest.mark.parametrize("kind", [*STEP_KINDS, "child"])
def test_large_exception_is_replayed_without_truncation(processes: Processes, kind: str, size: int) -> None:
    _, coord = processes.new()
    crashed_after(coord, call_failing(kind, coord, size)).result()
    assert log == ["fail", ("StatusError", size), ("StatusError", size), "end"]


@pytest.mark.parametrize("kind", [*STEP_KINDS, "child"])
def test_exception_larger_than_the_command_size_limit_stops_the_replay(processes: Processes, kind: str) -> None:
    _, coord = processes.new()
    run = crashed_after(coord, call_failing(kind, coord, LIMIT))
    with pytest.raises(FlowStopped, match=r"takes \d+ bytes, but the limit is .*spill_dir"):
        run.result()
    assert log == ["fail", ("StatusError", LIMIT)]


@pytest.mark.long
@pytest.mark.parametrize("kind", STEP_KINDS)
def test_step_error_above_the_command_size_limit_is_stored_in_spill_dir(
    processes: Processes, tmp_path: Path, kind: str
) -> None:
    _, coord = processes.new()
    run = crashed_after(coord, call_failing(kind, coord, LIMIT, tmp_path))
    assert len([*tmp_path.iterdir()]) == 1
    run.result()
    assert log == ["fail", ("StatusError", LIMIT), ("StatusError", LIMIT), "end"]
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("kind", STEP_KINDS)
def test_oversized_exception_stops_the_replay_if_the_spill_directory_is_unwritable(
    processes: Processes, tmp_path: Path, kind: str
) -> None:
    _, coord = processes.new()
    (tmp_path / "file").touch()
    run = crashed_after(coord, call_failing(kind, coord, LIMIT, tmp_path / "file" / "results"))
    with pytest.raises(FlowStopped, match=r"Not a directory|File exists"):
        run.result()
    assert log == ["fail", ("StatusError", LIMIT)]


@pytest.mark.long
@pytest.mark.parametrize("margin", [200, 300, 400])
@pytest.mark.parametrize("kind", ["local", "mutating", "child"])
def test_exception_just_under_the_command_size_limit_is_never_replayed_truncated(
    processes: Processes, kind: str, margin: int
) -> None:
    _, coord = processes.new()
    run = crashed_after(coord, call_failing(kind, coord, size := LIMIT - COMMAND_OVERHEAD_BYTES - margin))
    with suppress(FlowStopped):
        run.result()
    assert {*log} - {"end"} == {"fail", ("StatusError", size)}
    assert log.count("fail") == 1


@pytest.mark.usefixtures("kept")
def test_run_error_is_stored_whole_or_reported_as_too_large(processes: Processes) -> None:
    _, coord = processes.new()
    large, too_large = (Flow(coord, str(size), fail, size).start() for size in (3 << 20, LIMIT))
    serve(coord)
    serve(coord)
    with pytest.raises(StatusError) as raised:
        large.result()
    assert raised.value.response == Response(404, bytes(3 << 20))
    with pytest.raises(FlowStopped, match=r"failed with a StatusError that takes \d+ bytes"):
        too_large.result()
    assert "not found" in too_large.status()["error"]


@needs_groups
def test_every_error_in_a_chain_or_group_is_stored_whole() -> None:
    group = GROUP("all failed", [status_error(600_000) for _ in range(4)])
    group.__cause__ = ValueError("x" * (2 << 20))
    group.add_note("y" * 100_000)
    copy = unpack(pack_error(group))
    assert [len(each.response.body) for each in copy.exceptions] == [600_000] * 4
    assert (len(copy.__cause__.args[0]), len(copy.__notes__[0])) == (2 << 20, 100_000)


def test_stored_error_loses_only_its_unpicklable_attributes() -> None:
    error = RuntimeError(inner := status_error(100_000), "x" * 100_000)
    vars(error).update(lock=threading.Lock())
    vars(inner).update(outer=error)
    copy = unpack(pack_error(error))
    assert (copy.args[0].response, copy.args[1], copy.lock) == (inner.response, error.args[1], None)


class Declined(Exception):
    """Pickle recreates this class with the default ``code``."""

    def __init__(self, code: int = 0) -> None:
        self.args, self.code = (), code

    def __reduce__(self) -> Any:
        return Declined, ()


def test_stored_error_keeps_an_attribute_that_pickle_would_reset() -> None:
    assert unpack(pack_error(Declined(51))).code == 51


@pytest.mark.parametrize("place", ["cause", pytest.param("member", marks=needs_groups), "child"])
def test_replay_stops_if_a_nested_exception_or_a_child_runs_exception_is_unpicklable(
    processes: Processes, place: str
) -> None:
    class Unique(Exception):
        lock = threading.Lock()

    def raise_unique() -> None:
        if place == "cause":
            raise ValueError from Unique()
        raise GROUP("failed", [Unique()]) if place == "member" else Unique()

    _, coord = processes.new()
    call = (lambda: Flow(coord, "child", raise_unique).result()) if place == "child" else step(raise_unique)
    run = crashed_after(coord, call)
    with pytest.raises(FlowStopped, match="raised a Unique, which cannot be pickled"):
        run.result()

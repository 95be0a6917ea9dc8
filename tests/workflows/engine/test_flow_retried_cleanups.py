"""A retry resumes a run whose tasks or children were cancelled and have cleaned up."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.testing import Sandbox
from rayraft.workflows.engine import worker
from tests.coordination.support import WAIT_TIMEOUT
from tests.support import until


class World:
    """State that the pickled workflows share with the test."""

    def reset(self, coordinator: Any) -> None:
        self.coordinator, self.log, self.is_broken = coordinator, list[str](), True
        self.may_clean_up = threading.Event()

    def __reduce__(self) -> str:
        return "world"


world = World()


@pytest.fixture
def coord() -> Iterator[Any]:
    with Sandbox() as sandbox:
        world.reset(sandbox.start(rayraft.Coordinator, name="coord"))
        yield world.coordinator
        world.may_clean_up.set()


@rayraft.step
def note(event: str) -> None:
    world.log.append(event)


@rayraft.step
async def charge() -> None:
    while world.is_broken:
        if "reserving" in world.log:
            raise ConnectionError("the bank is down")
        await asyncio.sleep(0)


@rayraft.step
async def reserve() -> None:
    world.log.append("reserving")
    if world.is_broken:
        await asyncio.Future()


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("is_cancelled_by_hand", [False, True])
def test_retrying_a_failed_run_resumes_the_async_task_that_its_failure_cancelled(
    coord: Any, is_in_step: bool, is_cancelled_by_hand: bool
) -> None:
    async def ship() -> None:
        try:
            if is_in_step:
                await reserve()
            else:
                note("reserving")
                await rayraft.receive.remote()
            note("shipped")
        except asyncio.CancelledError:
            note("released")
            raise

    async def main() -> None:
        shipping = asyncio.ensure_future(ship())
        try:
            await charge()
        except ConnectionError:
            if is_cancelled_by_hand:
                shipping.cancel()
                await asyncio.wait([shipping])
            raise
        await shipping

    run = rayraft.Flow(coord, "main", main).start()
    with pytest.raises(ConnectionError):
        run.result(WAIT_TIMEOUT)
    world.is_broken = False
    assert run.retry()
    if not is_in_step:
        run.send("ready")
    run.result(WAIT_TIMEOUT)
    assert world.log == ["reserving", "released", *["reserving"] * is_in_step, "shipped"]


def test_retrying_a_run_resumes_all_async_tasks_that_an_asyncio_timeout_cancelled(coord: Any) -> None:
    async def ship(item: str) -> None:
        try:
            await reserve()
            note(f"shipped {item}")
        except asyncio.CancelledError:
            note(f"released {item}")
            raise

    async def main() -> None:
        await asyncio.wait_for(asyncio.gather(ship("a"), ship("b")), 0.01 if world.is_broken else None)

    run = rayraft.Flow(coord, "main", main).start()
    with pytest.raises(asyncio.TimeoutError):
        run.result(WAIT_TIMEOUT)
    world.is_broken = False
    assert run.retry()
    run.result(WAIT_TIMEOUT)
    events = sorted(each for each in world.log if each != "reserving")
    assert events == ["released a", "released b", "shipped a", "shipped b"]


@rayraft.step
def slow_cleanup() -> None:
    world.log.append("child cleanup")
    assert world.may_clean_up.wait(WAIT_TIMEOUT)


@pytest.mark.long
@pytest.mark.parametrize("is_started", [False, True])
def test_retry_during_a_childs_cleanup_does_not_block_the_cancelled_parents_cleanup(
    coord: Any, is_started: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def child() -> Any:
        try:
            note("child")
            return rayraft.receive()
        except asyncio.CancelledError:
            slow_cleanup()
            raise

    def main() -> Any:
        try:
            flow = rayraft.Flow(world.coordinator, "child", child)
            return (flow.start() if is_started else flow).result()
        except asyncio.CancelledError:
            note("parent cleanup")
            raise

    acquire_run = worker.acquire_run

    def acquire_late(group: Any, name: str, *args: Any, **options: Any) -> Any:
        """Let a child that has a worker resume between the parent's query and its wait."""
        if name == "child" and is_started and not world.may_clean_up.is_set():
            world.log.append("parent waits")
            until(lambda: not rayraft.Flow(coord, "child").status()["cancelled_by"])
        return acquire_run(group, name, *args, **options)

    monkeypatch.setattr(worker, "acquire_run", acquire_late)
    run = rayraft.Flow(coord, "main", main).start()
    until(lambda: "child" in world.log and run.status()["state"] == "resting")
    run.cancel()
    until(lambda: "child cleanup" in world.log and ("parent waits" in world.log or not is_started))
    assert run.retry()
    world.may_clean_up.set()
    until(lambda: "parent cleanup" in world.log)
    rayraft.Flow(coord, "child").send(7)
    assert run.result(WAIT_TIMEOUT) == 7

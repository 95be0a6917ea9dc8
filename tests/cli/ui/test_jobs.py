"""What the web UI lists, reads and changes in a coordinator."""

import threading
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.cli.ui import jobs, polling
from rayraft.cli.ui.jobs import failed_job_fields, read_payload, retry_or_drop, retry_run
from rayraft.cli.ui.server import JobAction, JobQuery
from rayraft.client.client import wait_for_pending_commands

unpickled: list[Any] = []


@dataclass(unsafe_hash=True)
class Letter:
    to: str
    stamp: int = field(default=0, repr=False)

    def __setstate__(self, state: dict[str, Any]) -> None:
        unpickled.append(state)
        self.__dict__.update(state)


def fail(tasks: Any, error: str = "no stamp") -> None:
    with pytest.raises(OSError), tasks.take():  # noqa: PT011
        raise OSError(error)
    wait_for_pending_commands("the test")


def failed_queue(coord: rayraft.Handle, ids: Any, value: Any = "letter", error: str = "no stamp") -> rayraft.Queue:
    queue = rayraft.Queue(coord, "mail", attempts=1)
    for id in ids:
        queue.put(value, id=id)
        fail(queue, error)
    return queue


def broken() -> None:
    raise OSError("no route")


def failed_run(coord: rayraft.Handle, name: str) -> rayraft.Flow:
    with pytest.raises(OSError, match="no route"):
        (run := rayraft.Flow(coord, name, broken)).result()
    return run


def act(coord: rayraft.Handle, order: Any, row: dict[str, Any]) -> str:
    return retry_or_drop(coord, JobAction("coord", row["place"], order, row["id"]))


def payload(coord: rayraft.Handle, row: dict[str, Any]) -> str:
    return read_payload(coord, JobQuery("coord", row["place"], row["job"]))["payload"]


def test_job_is_retried_or_dropped_once(coord: rayraft.Handle) -> None:
    queue = failed_queue(coord, ["a", None, "c"])
    first, second, third = failed_job_fields(coord)["failed"]
    assert act(coord, "retry", first) == "queue/mail a requeued"
    assert act(coord, "drop", second) == "queue/mail 2 dropped"
    for order, row in (("retry", first), ("drop", first), ("drop", second), ("drop", third | {"id": None})):
        with pytest.raises(rayraft.BadConfiguration, match="Nothing was changed"):
            act(coord, order, row)
    assert act(coord, "retry", third | {"id": None}) == "queue/mail: 1 retried"
    assert (queue.failed(), queue.qsize()) == ([], 2)


def test_action_spares_a_later_job_with_the_same_id(coord: rayraft.Handle) -> None:
    queue = failed_queue(coord, ["a"], "old")
    [row] = failed_job_fields(coord)["failed"]
    queue.cancel("a")
    failed_queue(coord, ["a"], "new")
    with pytest.raises(rayraft.BadConfiguration, match="Nothing was changed"):
        act(coord, "drop", row)
    assert [each.value for each in queue.failed()] == ["new"]


def test_parts_with_one_repr_are_told_apart_and_never_unpickled(coord: rayraft.Handle) -> None:
    parts = rayraft.Progress(coord, "post", items=[Letter("ann", 1), Letter("ann", 2)], attempts=1)
    fail(parts)
    fail(parts)
    unpickled.clear()
    first, second = failed_job_fields(coord)["failed"]
    assert payload(coord, first) == first["shown"] == "Letter(to='ann', stamp=1)"
    act(coord, "drop", first)
    act(coord, "retry", second)
    assert unpickled == []
    with parts.take() as part:
        assert part.key.stamp == 2


@pytest.mark.parametrize(
    "value",
    [None, "a\nb", b"\xff", {"a": 1}, [{"n": [n]} for n in range(500)], "x" * 200_000],
    ids=lambda value: type(value).__name__,
)
def test_payload_is_shown_like_its_repr_up_to_a_limit(coord: rayraft.Handle, value: Any) -> None:
    failed_queue(coord, ["a"], value)
    text = repr(value)
    expected = text if len(text) <= jobs.MAX_PAYLOAD_LENGTH else text[: jobs.MAX_PAYLOAD_LENGTH - 1] + "…"
    assert payload(coord, *failed_job_fields(coord)["failed"]) == expected


def test_retry_says_that_a_run_waits_for_a_client_and_spares_a_cancelled_run(coord: rayraft.Handle) -> None:
    failed_run(coord, "a")
    assert failed_job_fields(coord)["failed"] == []
    assert retry_run(coord, "a") == "'a' will resume when a client requests its result"
    run = failed_run(coord, "b")
    run.terminate()
    for name in ("a", "b", "nobody"):
        with pytest.raises(rayraft.BadConfiguration, match="no longer failed"):
            retry_run(coord, name)
    assert run.status()["state"] == "cancelled"


def test_silence_of_a_node_counts_from_its_last_response(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now=100.0)

    def time_out(*_: Any) -> dict[int, Exception]:
        clock.now += 10
        return {1: TimeoutError("no response within 10 s")}

    monkeypatch.setattr(polling, "_start_poller", lambda *_: None)
    monkeypatch.setattr(polling, "call_all", time_out)
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: clock.now))
    poller = polling.GroupPoller("kv", threading.Event())
    poller._nodes = {1}
    for seconds in (10, 20, 30):
        poller._poll_node(SimpleNamespace(actor=str), 1)
        assert f"no response for {seconds}.0 s" in poller.state()["troubles"][0]["text"]

"""A caller who gets no answer is told why, as far as the nodes have said so, and as soon as no answer can come."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayraft.client import client as module
from rayraft.client.requests.node_errors import NodeErrors
from rayraft.errors import CommandTimeout, DiskFull, NoQuorum, NoSuchGroup, Overloaded
from rayraft.machine.calls import decode_node_error, encode_node_error
from rayraft.machine.wire.requests import Status, not_leader_reply, reply
from tests.client.support import SESSION, WAIT_TIMEOUT, Call, Scenario, Scripted, scenario, scenario_in_session

FULL = reply(Status.FAILED, encode_node_error(DiskFull("the disk of /d is full")))


def test_node_error_keeps_its_type_and_message_through_encoding() -> None:
    text, cause = decode_node_error(encode_node_error(DiskFull("the disk of /d is full: make room")))
    assert text == "the disk of /d is full: make room"
    assert (type(cause), str(cause)) == (DiskFull, text)


@pytest.mark.parametrize(
    "text", ["a malformed request: x", "ValueError: no", "RayraftErrors", "", "annotations: x", "é"]
)
def test_unrecognized_node_error_is_decoded_as_plain_text(text: str) -> None:
    assert decode_node_error(text.encode()) == (text, None)


def test_last_error_of_a_node_is_still_reported_after_the_node_becomes_unreachable() -> None:
    trouble = NodeErrors()
    trouble.record_unreachable(2, ConnectionError())
    trouble.record_reply(1, reply(Status.FAILED, encode_node_error(DiskFull("full"))))
    trouble.record_unreachable(1, ConnectionError())
    assert str(trouble) == "node 1: full; node 2: unreachable (ConnectionError)"
    trouble.record_reply(1, not_leader_reply(3, 1))
    assert str(trouble) == "node 2: unreachable (ConnectionError)"
    trouble.clear()
    assert not str(trouble)


def test_disk_full_error_of_a_node_is_preferred_over_no_quorum_as_the_reported_cause() -> None:
    trouble = NodeErrors()
    trouble.record_reply(1, not_leader_reply(0, 1))
    trouble.record_reply(2, not_leader_reply(0, 1))
    assert str(trouble) == "nodes 1 and 2: no known leader"
    assert isinstance(trouble.cause, NoQuorum)
    trouble.record_reply(3, reply(Status.FAILED, encode_node_error(DiskFull("full"))))
    assert isinstance(trouble.cause, DiskFull)


def test_timeout_includes_the_errors_reported_by_nodes() -> None:
    with scenario(Scripted(react=lambda call: call.done(FULL))) as s:
        with pytest.raises(CommandTimeout, match="the disk of /d is full") as error:
            s.note("x", timeout_s=0.05).result()
        assert isinstance(error.value.__cause__, DiskFull)
        with pytest.raises(CommandTimeout, match="the disk of /d is full"):
            asyncio.run(awaited(s))


async def awaited(made: Scenario) -> None:
    await made.note("x", timeout_s=0.01)


def test_timeout_omits_node_errors_that_have_since_cleared() -> None:
    with scenario_in_session() as s:
        refused = s.note("refused")
        s.next().done(FULL)
        while not refused.done():
            s.next().ok()
        slow = s.note("slow")
        s.next()
        with pytest.raises(CommandTimeout) as error:
            slow.result(timeout=0)
        assert "full" not in str(error.value)
        assert error.value.__cause__ is None


def test_overloaded_error_includes_the_errors_reported_by_nodes() -> None:
    with scenario_in_session(max_open_calls=1) as s:
        s.note("refused")
        s.next().done(FULL)
        s.next()
        with pytest.raises(Overloaded, match="the disk of /d is full"):
            s.note("another", timeout_s=0.01)


# --- a group that was shut down ---------------------------------------------------------------------------------------


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(module, "MIN_RESTART_GRACE_SECONDS", 0.02)
    monkeypatch.setattr(module, "RESTART_GRACE_FRACTION", 0.0)
    return


GONE = NoSuchGroup("no group 'kv' runs")


@pytest.mark.usefixtures("at_once")
def test_call_to_a_shut_down_group_fails_before_its_deadline() -> None:
    group = Scripted(react=Call.fail, shutdown_error=GONE)
    with scenario(group) as s:
        for _ in range(2):  # and in later calls
            with pytest.raises(CommandTimeout, match="no group 'kv' runs") as error:
                s.note("x").result()
            assert error.value.outcome_known, "it was never sent"
            assert error.value.__cause__ is GONE
        with pytest.raises(CommandTimeout, match="no group 'kv' runs"):
            asyncio.run(awaited_long(s))


async def awaited_long(made: Scenario) -> None:
    await made.note("x")


@pytest.mark.usefixtures("at_once")
def test_call_that_timed_out_on_group_shutdown_completes_after_a_restart() -> None:
    """The call was sent, so it may take effect, once, and its result can still be had."""
    with scenario_in_session() as s:
        left = s.note("left")
        s.endpoints.shutdown_error = GONE
        s.next().fail()
        s.endpoints.react = Call.fail
        with pytest.raises(CommandTimeout, match="may still take effect") as error:
            left.result()
        assert not error.value.outcome_known
        s.endpoints.react, s.endpoints.shutdown_error = Call.ok, None
        assert left.result() == "left"
        assert s.note("another").result() == "another"
        assert not str(s.client.node_errors)


def test_waiting_call_succeeds_if_the_group_restarts_within_the_grace_period() -> None:
    """Callers wait for that for a part of their time."""
    with scenario(Scripted(react=Call.fail, shutdown_error=GONE)) as s, ThreadPoolExecutor(1) as other:
        waiting = other.submit(s.note("x").result)
        while s.client.node_errors.shutdown_error is None:
            threading.Event().wait(0.001)

        def serve(call: Call) -> None:
            opens = call.header.session == 0
            call.done(reply(Status.OK, SESSION.to_bytes(8, "little"))) if opens else call.ok()

        s.endpoints.react, s.endpoints.shutdown_error = serve, None
        assert waiting.result(WAIT_TIMEOUT) == "x"

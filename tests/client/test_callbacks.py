"""No callback runs under the client's lock."""

from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft.client.results import Packet
from rayraft.client.trace import CommandTrace
from rayraft.errors import ClientClosed, CommandTimeout
from rayraft.machine.api.change_feed import Poll
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import Status, reply
from tests.client.support import WAIT_TIMEOUT, Call, Scenario, scenario_in_session


class Probe:
    def __init__(self, s: Scenario) -> None:
        self._lock: Any = s.client.lock
        self._was_locked: SimpleQueue[bool] = SimpleQueue()

    def __call__(self, *_: object) -> None:
        self._was_locked.put(self._lock._is_owned())

    def ran_unlocked(self) -> bool:
        return not self._was_locked.get(timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize(
    "answer",
    [
        Call.ok,
        lambda call: call.refuse(Status.WRONG_SHARD),
        lambda call: call.done(ClientClosed("Ray was shut down")),
    ],
)
def test_packets_complete_without_the_lock(answer: Callable[[Call], None], at_once: bool) -> None:
    with scenario_in_session() as s:
        s.endpoints.react = answer if at_once else None
        packet = Packet(on_complete=(probe := Probe(s)))
        packet.add(encode_call("note", (1,), {}), WAIT_TIMEOUT)
        s.client.resend(packet, None)
        if not at_once:
            answer(s.next())
        assert probe.ran_unlocked()


def test_polls_routers_final_calls_and_disconnects_run_without_the_lock() -> None:
    with scenario_in_session() as s:
        s.client.on_keys_moved = probe = Probe(s)
        vars(s.endpoints).update(close=probe, poll=lambda node, poll, done: done(reply(Status.WRONG_SHARD)))
        s.client.poll(Poll("", 0, "topic", exact=True, state=False), probe)
        s.note("moved", 0.01)
        s.next().refuse(Status.WRONG_SHARD)
        s.client.retire(probe)
        assert all(probe.ran_unlocked() for _ in range(4))


def test_calls_of_a_finalizer_that_interrupts_the_client_are_sent_afterwards() -> None:
    class Cleanup:
        def __del__(self) -> None:
            s.note("remote")
            with pytest.raises(CommandTimeout, match="finalizer"):
                s.note_and_wait("blocking")

    with scenario_in_session(window=2) as s:
        with s.client.lock:
            Cleanup()
            assert s.endpoints.calls.empty()
        assert s.next().contents + s.next().contents == ["remote", "blocking"]


def test_a_trace_function_that_raises_does_not_drop_other_traces(caplog: pytest.LogCaptureFixture) -> None:
    with scenario_in_session() as s:
        vars(s.endpoints).update(submit_traced=lambda *args, on_steps: s.endpoints.submit(*args))
        packet, probe = Packet(), Probe(s)
        for on_trace in (lambda _: 1 / 0, probe):
            packet.add(encode_call("note", (1,), {}), WAIT_TIMEOUT)
            packet.traces += (CommandTrace("note", on_trace, waits=False),)
        s.client.resend(packet, None)
        s.next().ok()
        assert probe.ran_unlocked()
    assert "the trace function of note() failed" in caplog.text

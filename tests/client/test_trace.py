"""A handle with ``trace`` says where the time of each command went."""

import pickle
from collections.abc import Callable

import pytest

from rayraft.client.client import Client
from rayraft.client.endpoints import ReplyCallback
from rayraft.client.handle import Handle
from rayraft.client.trace import STEPS, Trace
from rayraft.errors import BadConfiguration
from rayraft.machine.wire.spans import FollowerSteps, LeaderSteps, prepend_spans, split_spans
from tests.client.support import Deferred, Scripted, Store, access_to

TOLD = LeaderSteps(0.001, 0.002, 0.003, 0.004, 0.005, FollowerSteps(0.001, 0.002, 0.003, 0.004))


class Telling(Scripted):
    def submit_traced(
        self, node: int, request: bytes, done: ReplyCallback, on_steps: Callable[[LeaderSteps], None]
    ) -> Deferred | None:
        on_steps(TOLD)
        return self.submit(node, request, done)


@pytest.fixture
def handle() -> Handle:
    store = Store()
    store.endpoints = Telling(react=store.serve)
    return Handle(access_to(Client(store.endpoints)), store)


def test_blocking_and_remote_commands_report_their_trace_spans(handle: Handle) -> None:
    found: list[Trace] = []
    traced = handle.options(trace=found.append)
    traced.put("a", 1)
    traced.put.remote("b", 2).result()
    traced.put_many({"c": 3, "d": 4})
    assert [trace.method for trace in found] == ["put", "put", "put_many"]
    for trace in found:
        assert (trace.turn, trace.write, trace.sync, trace.followers, trace.apply) == (
            0.001,
            0.002,
            0.003,
            0.004,
            0.005,
        )
        assert trace.follower == TOLD.follower
        assert list(trace.steps) == list(STEPS)
        assert trace.total == pytest.approx(sum(trace.steps.values()))
        assert trace.attempts == 1
    assert traced.get("b") == 2
    assert len(found) == 3, "queries are not traced"


def test_only_handles_with_the_trace_option_are_traced(handle: Handle) -> None:
    found: list[Trace] = []
    traced = handle.options(trace=found.append)
    handle.put("a", 1)
    traced.options(trace=False).put("a", 2)
    assert not found
    traced.options(timeout=20).put("a", 3)
    assert len(found) == 1, "other options leave it as it is"
    assert b"append" not in pickle.dumps(traced), "another process does not trace"


def test_trace_true_prints_one_line_per_command(handle: Handle, capsys: pytest.CaptureFixture[str]) -> None:
    handle.options(trace=True).put("a", 1)
    printed = capsys.readouterr().out
    assert printed.startswith("put ")
    assert "event loop 1.00, log write 2.00, fsync 3.00, quorum wait 4.00, apply 5.00" in printed
    assert printed.count("\n") == 1


def test_a_command_that_raises_is_traced(handle: Handle) -> None:
    found: list[Trace] = []
    handle.put("a", "text")
    with pytest.raises(TypeError):
        handle.options(trace=found.append).increment("a")
    assert [trace.method for trace in found] == ["increment"]


def test_invalid_trace_option_is_rejected(handle: Handle) -> None:
    with pytest.raises(BadConfiguration, match="trace must be True, False or a function that takes a Trace, not 'yes'"):
        handle.options(trace="yes")  # type: ignore[arg-type]


def test_trace_spans_prepended_to_a_reply_are_decoded_unchanged() -> None:
    assert split_spans(prepend_spans(TOLD, b"answer")) == (TOLD, b"answer")


def test_printed_trace_labels_its_spans_with_readable_names_instead_of_attribute_names() -> None:
    trace = Trace("put", 0.001, 0.002, 0.003, 0.004, 0.005, 0.006, 0.007, 0.008, 0.009)
    assert str(trace) == (
        "put 45.00 ms: encode 1.00, client queue 2.00, network 3.00, event loop 4.00, log write 5.00, fsync 6.00, "
        "quorum wait 7.00, apply 8.00, decode 9.00"
    )
    assert " ".join(trace.steps) == "encoding queue link turn write sync followers apply answer"

"""A lone replica accepts a replay with other results only as far as a logged digest shows the same state."""

import pytest

from rayraft.machine.calls import encode_call, encode_keyed
from rayraft.machine.wire.requests import Status
from tests.replica.faults.test_replayed_digests import restart_and_await_refusal
from tests.replica.support import compare, result_of, status_of
from tests.replica.test_agreement import OUTSIDE, Agreeing, Desk


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Agreeing:
    # A test that has upgraded a group in this process has left `Desk` with a copy of its globals.
    monkeypatch.setitem(Desk.letters.__globals__, "OUTSIDE", OUTSIDE)
    monkeypatch.setitem(OUTSIDE, "value", "first")
    group = Agreeing(voters=(1,))
    group.call("add")
    group.call("letters")
    return group


@pytest.mark.parametrize("later_calls", [0, 2])
def test_other_result_before_an_equal_digest_is_accepted_at_every_restart(group: Agreeing, later_calls: int) -> None:
    compare(group)
    for _ in range(later_calls):
        group.call("add")
    for restarts, value in enumerate(["frits", "rifts"]):
        OUTSIDE["value"] = value
        group.restart_all()
        assert group.call("add") == later_calls + restarts + 2


def test_resent_call_never_gets_the_other_result(group: Agreeing) -> None:
    compare(group)
    OUTSIDE["value"] = "frits"
    group.restart_all()
    group.state()
    retry = group.caller.repeat(group.elect(), group.caller.number)
    group.until(lambda: retry)
    assert status_of(retry) is Status.SESSION_EXPIRED


def test_call_after_the_digest_keeps_its_reply(group: Agreeing) -> None:
    compare(group)
    group.call("add")
    OUTSIDE["value"] = "frits"
    group.restart_all()
    group.state()
    retry = group.caller.repeat(group.elect(), group.caller.number)
    group.until(lambda: retry)
    assert result_of(retry) == 2


def test_other_result_after_the_digest_is_refused_with_its_likely_cause(group: Agreeing) -> None:
    compare(group)
    group.call("letters")
    OUTSIDE["value"] = "frits"
    refusal = restart_and_await_refusal(group)
    assert "Desk.letters returns other results" in refusal
    assert "@rayraft.query" in refusal


def test_other_state_is_refused_at_every_restart(group: Agreeing) -> None:
    group.call("read")
    compare(group)
    OUTSIDE["value"] = "second"
    for _ in range(2):
        assert "Desk.read" in restart_and_await_refusal(group)
        group.rest(2.0)


def test_other_result_of_an_idempotency_key_is_refused(group: Agreeing) -> None:
    group.send_encoded(encode_keyed(0, "key", b"", encode_call("letters", (), {})))
    compare(group)
    OUTSIDE["value"] = "frits"
    assert "returns other results" in restart_and_await_refusal(group)

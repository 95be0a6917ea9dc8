"""Calls whose results are dropped do not fail silently."""

import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.client import unretrieved
from rayraft.client.results import Packet
from rayraft.client.unretrieved import report_unretrieved
from rayraft.machine.calls import encode_call
from rayraft.testing import Sandbox
from tests.sharding.support import Diary, spread
from tests.support import until


class Faulty(Diary):
    @rayraft.command(key="who")
    def fail(self, who: str) -> None:
        raise KeyError(who)

    @rayraft.query(merge=sum)
    def fail_everywhere(self) -> int:
        raise KeyError("everywhere")


@pytest.fixture(autouse=True)
def empty_log(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    report_unretrieved()
    monkeypatch.setattr(unretrieved, "WINDOW_SECONDS", 1e9)
    yield
    report_unretrieved()


@pytest.fixture(params=["single", "sharded"])
def handle(request: pytest.FixtureRequest) -> Iterator[Any]:
    if request.param == "single":
        with Sandbox() as sandbox:
            yield sandbox.start(Faulty)
    else:
        with spread(1, 2, Faulty) as shards, shards.handle() as handle:
            yield handle


def test_dropped_error_is_logged_without_another_call(caplog: pytest.LogCaptureFixture) -> None:
    with Sandbox() as sandbox:
        handle: Any = sandbox.start(Faulty)
        handle.fail.remote(who="ann")
        until(lambda: "the error of fail() was never retrieved: KeyError: 'ann'" in caplog.text)


def test_log_is_rate_limited_per_method(handle: Any, caplog: pytest.LogCaptureFixture) -> None:
    with handle.batch(return_exceptions=True) as batch:
        for _ in range(100):
            batch.fail("ann")
    rayraft.wait_ready([kept := handle.fail_everywhere.remote()])
    report_unretrieved()
    assert kept.done()
    assert caplog.text.count("KeyError: 'ann'") == 3
    assert "fail() that were not logged: 97" in caplog.text
    assert "fail_everywhere() was never retrieved" in caplog.text


def test_retrieved_errors_are_not_logged(handle: Any, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(KeyError), handle.batch() as batch:  # noqa: PT012
        batch.fail("ann")
        batch.fail("ann")
    results = [handle.fail.remote("ann"), handle.fail_everywhere.remote()]
    for retrieve in (handle.fail_everywhere, lambda: batch.results, lambda: rayraft.get(results)):
        with pytest.raises(KeyError):
            retrieve()
    report_unretrieved()
    assert "retrieved" not in "".join(caplog.messages)


def test_successful_call_is_not_tracked(handle: Any) -> None:
    [result], _ = rayraft.wait_ready([handle.note.remote("ann", 1)])
    assert result._packet._tracker is None


def test_failure_is_logged_unless_the_caller_has_timed_out(caplog: pytest.LogCaptureFixture) -> None:
    packet = Packet()
    timed_out, _ = (packet.add(encode_call(name, (), {}), 0) for name in ("first", "second"))
    packet.seal()
    with pytest.raises(rayraft.CommandTimeout):
        timed_out.result()
    packet.fail(rayraft.SessionExpired("expired"))
    report_unretrieved()
    assert caplog.messages == ["the error of second() was never retrieved: SessionExpired: expired"]


@pytest.mark.long
def test_error_of_a_kept_result_is_logged_once_at_exit() -> None:
    program = """
import rayraft.testing
kv = rayraft.testing.Sandbox().start(rayraft.KeyValue)
kv.put("key", "text")
rayraft.wait_ready([kept := kv.increment.remote("key")])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr.count("increment() was never retrieved") == 1

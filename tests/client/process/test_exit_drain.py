"""When a process, or a task in it, ends, it first waits for the commands that have no answer yet."""

import logging
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rayraft.client import client as client_module
from rayraft.client.client import Client, wait_for_pending_commands
from rayraft.client.process.process_exit import run_with_timeout
from rayraft.client.results import Packet
from rayraft.errors import ClientClosed
from rayraft.machine.calls import encode_call
from tests.client.support import WAIT_TIMEOUT, Call, Scenario, Scripted, scenario_in_session


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scenario]:
    monkeypatch.setattr(client_module, "WARN_AFTER_SECONDS", 0.0)
    with scenario_in_session(attempt_timeout=WAIT_TIMEOUT) as s:
        monkeypatch.setattr(client_module, "live_clients", weakref.WeakSet([s.client]))
        yield s


def test_process_exit_waits_only_for_commands_submitted_before_the_exit_began(
    made: Scenario, caplog: pytest.LogCaptureFixture
) -> None:
    made.note("under way")
    under_way = made.next()
    behind = made.note("behind")
    with ThreadPoolExecutor(1) as other:
        end = other.submit(wait_for_pending_commands, "the end")
        under_way.ok()
        call = made.next()
        assert call.contents == ["behind"]
        made.note("later")
        assert not end.done()
        call.ok()
        end.result(WAIT_TIMEOUT)
    assert behind.done()
    assert made.next().contents == ["later"]
    assert "received no reply" not in caplog.text


def test_exit_without_pending_commands_logs_nothing(made: Scenario, caplog: pytest.LogCaptureFixture) -> None:
    made.look("a query changes nothing", timeout_s=WAIT_TIMEOUT)
    wait_for_pending_commands("the end")
    assert not caplog.records


def said(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


def test_exit_warns_once_with_the_number_of_timed_out_commands(
    made: Scenario, caplog: pytest.LogCaptureFixture
) -> None:
    for number in range(3):
        made.note(number, timeout_s=0.05)
    made.next().fail()
    made.endpoints.react = Call.fail
    for _ in range(2):
        wait_for_pending_commands("the end of this test")
    *_, last = said(caplog)
    assert last.startswith("3 commands received no reply before the end of this test and may or may not take effect")
    assert last.endswith("unreachable (ConnectionError)")
    assert len([text for text in said(caplog) if "received no reply" in text]) == 1


def test_ray_shutdown_with_pending_commands_logs_how_many_got_no_reply(
    made: Scenario, caplog: pytest.LogCaptureFixture
) -> None:
    for number in range(3):
        made.note(number)
    made.next().done(ClientClosed("Ray was shut down"))
    wait_for_pending_commands("the end")
    [text] = said(caplog)
    assert text.startswith("3 commands received no reply before the shutdown of Ray in this process")


def test_ctrl_c_at_process_exit_stops_the_wait_for_pending_commands(
    made: Scenario, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    made.note("x")

    def interrupted(self: Packet, timeout_s: float | None) -> Any:
        raise KeyboardInterrupt

    monkeypatch.setattr(Packet, "wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        wait_for_pending_commands("the end")
    assert said(caplog)[-1].startswith("1 command received no reply before the end")
    wait_for_pending_commands("the end")


def test_exit_does_not_wait_in_a_forked_child_or_for_a_closed_client(
    made: Scenario, caplog: pytest.LogCaptureFixture
) -> None:
    made.note("x")
    made.client.abandon()
    wait_for_pending_commands("the end")
    made.client.close()
    wait_for_pending_commands("the end")
    assert not caplog.records


def test_exit_gives_up_on_a_command_with_an_infinite_timeout(
    made: Scenario, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_module, "WAIT_WITHOUT_TIMEOUT_SECONDS", 0.01)
    made.client.send(encode_call("note", ("x",), {}), float("inf"))
    wait_for_pending_commands("the end")
    assert "1 command received no reply" in caplog.text


def test_exit_gives_up_on_work_that_blocks(caplog: pytest.LogCaptureFixture) -> None:
    unblocked = threading.Event()
    run_with_timeout(unblocked.wait, "the flush", 0.01)
    unblocked.set()
    assert "the flush did not finish" in caplog.text


def test_new_client_is_added_to_the_process_wide_registry_of_clients() -> None:
    client = Client(Scripted())
    assert client in client_module.live_clients

"""A Ray task, an actor method or a uWSGI request waits for the commands that it has sent, and for no others."""

import asyncio
import sys
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from rayraft.client import client as client_module
from rayraft.client.process import unawaited
from rayraft.client.results import Packet
from rayraft.ray import private
from rayraft.ray.client import exit_hooks
from rayraft.util.uwsgi import call_after_requests
from tests.client.support import WAIT_TIMEOUT, Scenario, scenario_in_session


@pytest.fixture
def s(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scenario]:
    monkeypatch.setattr(unawaited, "is_recording", True)
    monkeypatch.setattr(private, "is_actor_exiting", lambda: False)
    monkeypatch.setattr(private, "is_asyncio_actor", lambda: False)
    with scenario_in_session(attempt_timeout=WAIT_TIMEOUT) as scenario:
        monkeypatch.setattr(client_module, "live_clients", weakref.WeakSet([scenario.client]))
        yield scenario


def test_method_waits_for_its_own_threads_but_not_for_earlier_or_concurrent_work(
    s: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    awaited: list[list[Packet]] = []
    monkeypatch.setattr(exit_hooks, "wait_for_replies", lambda packets, _: awaited.append(packets))

    def send() -> Packet:
        packet = s.note("command")._packet
        s.client.pending_commands()  # the next command gets another packet
        return packet

    with ThreadPoolExecutor(1) as helper, ThreadPoolExecutor(1) as other_method:
        helper.submit(send).result()
        exit_hooks._at_task_start("mine")
        other_method.submit(exit_hooks._at_task_start, "other").result()
        other_method.submit(send).result()
        own = [send(), helper.submit(send).result()]
        exit_hooks._at_task_end("mine")
        other_method.submit(exit_hooks._at_task_end, "other").result()
    assert awaited[0] == own


def test_async_method_waits_for_the_commands_of_its_tasks_while_other_methods_return(s: Scenario) -> None:
    async def send() -> None:
        s.note("command")

    async def report() -> None:
        await asyncio.gather(send())

    async def main() -> None:
        method = asyncio.create_task(exit_hooks._run_async_method(report()))
        command = await asyncio.to_thread(s.next)
        assert await exit_hooks._run_async_method(asyncio.sleep(0, "pong")) == "pong"
        assert not method.done()
        command.ok()
        await method

    asyncio.run(main())


@pytest.mark.parametrize(
    ("headers", "sent_early"), [([(b"content-length", b"2")], 0), ([], 2)], ids=["whole", "streamed"]
)
def test_serve_response_waits_for_the_commands_of_its_request(
    s: Scenario, monkeypatch: pytest.MonkeyPatch, headers: list[tuple[bytes, bytes]], sent_early: int
) -> None:
    sent: list[object] = []

    class UserCallableWrapper:
        async def _call_http_entrypoint(self, scope: object, send: exit_hooks.AsgiSend) -> None:
            s.note("command")
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": b"o", "more_body": True})
            await send({"type": "http.response.body", "body": b"k"})

    async def send(message: object) -> None:
        sent.append(message)

    async def main() -> None:
        request = UserCallableWrapper()._call_http_entrypoint({}, send)
        method = asyncio.create_task(exit_hooks._run_async_method(request))
        command = await asyncio.to_thread(s.next)
        assert len(sent) == sent_early
        command.ok()
        await method

    replica = SimpleNamespace(UserCallableWrapper=UserCallableWrapper)
    monkeypatch.setitem(sys.modules, "ray.serve._private", SimpleNamespace(replica=replica))
    private.wrap_serve_responses(exit_hooks._respond_after_commands)
    asyncio.run(main())
    assert len(sent) == 3


def test_uwsgi_keeps_the_hook_of_the_application(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    uwsgi = SimpleNamespace(after_req_hook=lambda: calls.append("theirs"))
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    call_after_requests(lambda: calls.append("ours"))
    uwsgi.after_req_hook()
    assert calls == ["theirs", "ours"]

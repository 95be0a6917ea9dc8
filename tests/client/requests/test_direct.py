"""A lone blocking call skips the queues, with the same requests and the same guarantees."""

from contextvars import Context

import pytest

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle
from rayraft.client.reads import LINEARIZABLE
from rayraft.machine.calls import encode_call
from rayraft.machine.keyvalue import KeyValue
from tests.client.process.test_interrupts import serve
from tests.client.support import SESSION, WAIT_TIMEOUT, FlakyGroup, Scripted, Store, access_to, scenario


def test_lone_calls_send_the_usual_requests_without_the_general_path(monkeypatch: pytest.MonkeyPatch) -> None:
    Context().run(check_lone_calls, monkeypatch)  # a caller without the pending commands of other tests


def check_lone_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    with scenario(Scripted(react=serve)) as s:
        assert (s.note("a").result(), s.look("b").result()) == ("a", "b")
        monkeypatch.setattr(s.client, "send", None)
        monkeypatch.setattr(s.client.sender, "on_reply", None)
        assert s.note_and_wait("c") == "c"
        assert s.client.call(encode_call("look", ("b",), {}), WAIT_TIMEOUT, LINEARIZABLE) == "b"
        usual_query, command, query = s.endpoints.seen[-3:]
        assert (command.header.session, command.header.number, query.data) == (SESSION, 2, usual_query.data)


@pytest.mark.parametrize("seed", range(3))
def test_lone_calls_are_applied_once_on_a_bad_network(seed: int) -> None:
    group = FlakyGroup(seed, machine=KeyValue)
    with Handle(access_to(Client(group, ClientConfig(backoff=0.001, max_backoff=0.002))), Store()) as kv:
        for count in range(1, 40):
            assert (kv.increment("n"), kv.get("n")) == (count, count)
    group.end()

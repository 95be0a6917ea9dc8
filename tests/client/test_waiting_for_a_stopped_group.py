"""A call that waits for its guard outlasts a shutdown of its group, but not a replacement."""

import math

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.client.handle import ClientProvider, Handle, client_of, group_of
from rayraft.client.watches import polls
from rayraft.testing import Sandbox
from tests.client.test_waiting_methods import Buffer, until_waiting
from tests.support import HANG_TIMEOUT, until


class Stoppable:
    """Endpoints whose node is unreachable while ``shutdown_error`` is set."""

    def __init__(self, node):
        self._node = node
        self._polls = []
        self.shutdown_error = None

    def __getattr__(self, name):
        return getattr(self._node, name)

    def submit(self, node, request, done):
        return done(ConnectionError()) if self.shutdown_error else self._node.submit(node, request, done)

    def poll(self, node, request, done):
        self._polls.append(done)
        return done(ConnectionError()) if self.shutdown_error else self._node.poll(node, request, done)

    def stop(self, error):
        self.shutdown_error = error
        for done in [*self._polls]:
            done(ConnectionError())


@pytest.fixture
def buffer(monkeypatch):
    monkeypatch.setattr(polls, "RESTART_GRACE_SECONDS", 0.0)
    monkeypatch.setattr("rayraft.client.client.MIN_RESTART_GRACE_SECONDS", 0.0)
    with Sandbox() as sandbox:
        group = group_of(sandbox.start(Buffer))
        client = Client(Stoppable(group.node))
        with Handle(ClientProvider(lambda _: (client, client.hold()), client.config), group, math.inf) as handle:
            yield handle


@pytest.fixture
def group(buffer):
    return client_of(buffer).endpoints


def test_a_waiting_call_warns_of_a_shutdown_and_continues_after_the_restart(buffer, group, caplog):
    taken = buffer.take.remote()
    until_waiting(buffer, 1)
    group.stop(rayraft.NoSuchGroup("stopped"))
    until(lambda: "keep waiting" in caplog.text)
    group.shutdown_error = None
    buffer.put("item")
    assert taken.result(HANG_TIMEOUT) == "item"
    assert caplog.text.count("keep waiting") == 1


def test_calls_without_a_timeout_end_if_the_group_was_replaced(buffer, group):
    taken = buffer.take.remote()
    until_waiting(buffer, 1)
    group.stop(rayraft.WrongGroup("replaced"))
    with pytest.raises(rayraft.WrongGroup):
        taken.result(HANG_TIMEOUT)
    for call in (buffer.take, buffer.put):
        with pytest.raises(rayraft.CommandTimeout) as caught:
            call()
        assert isinstance(caught.value.__cause__, rayraft.WrongGroup)

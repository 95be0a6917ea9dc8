"""A long poll waits for a link, because one that is sent through Ray would keep an exiting actor alive."""

from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.client.requests.leader_discovery import View
from rayraft.links.frames import Kind
from rayraft.links.link import LinkLost
from rayraft.ray.client import callers
from rayraft.ray.client.callers import NodeCaller
from tests.ray.client.test_endpoints import Node
from tests.support import HANG_TIMEOUT, until

pytestmark = pytest.mark.parametrize("kind", [Kind.WATCH, Kind.POLL])


class Polling:
    """A caller whose node has yet to answer its request for a link."""

    def __init__(self) -> None:
        self.node: Any = Node()
        self.offers = Node()
        self.node.poll = self.node.watch
        self.node.offer_link = self.offers.watch
        self.caller = NodeCaller(self.node, lambda _: None, lambda: None)
        self.outcomes: list[Any] = []

    def send(self, kind: Kind) -> None:
        if (call := self.caller.call_without_link(kind, View().encode(), self.outcomes.append)) is not None:
            call.detach()


@pytest.fixture
def polling(monkeypatch: pytest.MonkeyPatch, kind: Kind) -> Polling:
    monkeypatch.setattr(callers, "ray_is_up", lambda: True)
    monkeypatch.setattr(callers, "ActorHandle", Node)
    monkeypatch.setitem(callers.LINK_WAIT_SECONDS, kind, HANG_TIMEOUT)
    return Polling()


def test_long_poll_goes_over_the_link_once_it_is_open(
    polling: Polling, kind: Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(kind: Kind, data: bytes, done: Any) -> Any:
        done(kind)
        return SimpleNamespace(detach=lambda: None)

    monkeypatch.setattr(callers, "Link", lambda *_, **__: SimpleNamespace(call=answer))
    polling.send(kind)
    polling.caller._connect(SimpleNamespace(connect=lambda: (None, 0)))  # type: ignore[arg-type]
    assert (polling.outcomes, polling.node.futures) == ([kind], [])


def test_long_polls_go_through_ray_if_the_node_offers_no_link(polling: Polling, kind: Kind) -> None:
    polling.send(kind)
    assert not polling.node.futures
    polling.offers.futures[0].set_result(None)
    polling.send(kind)
    assert len(polling.node.futures) == 2


def test_long_poll_goes_through_ray_if_the_link_takes_too_long(polling: Polling, kind: Kind) -> None:
    callers.LINK_WAIT_SECONDS[kind] = 0.0
    polling.send(kind)
    until(lambda: polling.node.futures)


def test_long_poll_fails_with_a_dead_node_and_the_next_one_asks_for_a_link_again(polling: Polling, kind: Kind) -> None:
    polling.send(kind)
    polling.offers.futures[0].set_exception(ConnectionError())
    polling.send(kind)
    polling.caller.close()
    assert [type(error) for error in polling.outcomes] == [ConnectionError, LinkLost]
    assert (len(polling.offers.futures), polling.node.futures) == (2, [])

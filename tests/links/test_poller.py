"""The poller of systems without epoll behaves as epoll does."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from rayraft.links.descriptors import count_open
from rayraft.links.poller import READABLE, WRITABLE, PortablePoller, SelectPoll, new_poller


@pytest.fixture(params=[new_poller, PortablePoller, SelectPoll])
def poller(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    if request.param is SelectPoll:
        monkeypatch.setattr("rayraft.links.poller.new_poll", SelectPoll)
    with closing(new_poller() if request.param is new_poller else PortablePoller()) as made:
        if request.param is SelectPoll:
            skip_if_select_cannot_watch_new_sockets()
        yield made


def skip_if_select_cannot_watch_new_sockets() -> None:
    if count_open() > 1000:
        pytest.skip("on Linux, select accepts only descriptors below 1024")


def test_select_reports_a_closed_socket_and_the_events_of_the_others() -> None:
    skip_if_select_cannot_watch_new_sockets()
    near, far = socket.socketpair()
    with near, far:
        poll, masks = SelectPoll(), {near.fileno(): READABLE, far.fileno(): WRITABLE}
        for descriptor, events in masks.items():
            poll.register(descriptor, events)
        near.close()
        assert dict(poll.poll()) == masks


def test_poller_reports_only_the_events_a_socket_is_registered_for(poller: Any) -> None:
    near, far = socket.socketpair()
    with near, far:
        poller.register(near.fileno(), READABLE)
        assert poller.poll(0) == []
        far.send(b"!")
        for events in (READABLE, READABLE | WRITABLE, 0):
            poller.modify(near.fileno(), events)
            assert poller.poll(0) == ([(near.fileno(), events)] if events else [])
        poller.unregister(near.fileno())
        with pytest.raises(FileNotFoundError):
            poller.modify(near.fileno(), READABLE)
        assert poller.poll(0) == []


def test_modifying_the_event_mask_takes_effect_during_a_blocked_poll() -> None:
    near, far = socket.socketpair()
    with near, far, closing(PortablePoller()) as poller, ThreadPoolExecutor(1) as pool:
        poller.register(near.fileno(), READABLE)
        polling = pool.submit(lambda: poller.poll(60) or poller.poll(0))
        while not poller._polling:
            assert not polling.done()
        poller.modify(near.fileno(), WRITABLE)
        assert polling.result(30) == [(near.fileno(), WRITABLE)]

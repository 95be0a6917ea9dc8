"""Waiting methods through a gateway, where a process's handles share one client."""

from contextlib import closing

import pytest

import rayraft
from rayraft.testing import Sandbox
from tests.client.test_waiting_methods import Buffer, until_waiting
from tests.gateway.support import Served


def test_waiting_calls_outlast_the_gateway_but_not_their_handle(tmp_path):
    with Sandbox() as sandbox, closing(Served(sandbox, tmp_path)) as served:
        buffer = sandbox.start(Buffer, name="buffer")
        first, second = served.connect("buffer"), served.connect("buffer")
        closed, takes = first.take.remote(), [second.take.remote() for _ in range(3)]
        until_waiting(buffer, 4)
        first.close()
        with pytest.raises(rayraft.ClientClosed):
            closed.result()
        served.restart()
        buffer.put(0, 1, 2)
        assert rayraft.get(takes) == [0, 1, 2]

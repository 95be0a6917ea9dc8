"""Commands say where their time goes, over links and over remote calls, and between nodes of two versions."""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft import KeyValue, Settings, Trace


@pytest.mark.cluster
@pytest.mark.parametrize("links", [True, pytest.param(False, marks=pytest.mark.long)])
def test_put_trace_includes_server_side_timings_only_over_direct_tcp_links(
    start_group: Callable[..., Any], links: bool, request: pytest.FixtureRequest
) -> None:
    handle = start_group(KeyValue, f"traced-{links}", settings=Settings(links=links))
    traces: SimpleQueue[Trace] = SimpleQueue()
    traced = handle.options(trace=traces.put)
    while True:  # until there is a link, if there are any
        traced.put.remote("a", 1).result()
        trace = traces.get(timeout=20)
        assert trace.total > 0
        if not links or trace.follower is not None:
            break
    if links:
        assert all(seconds >= 0 for seconds in trace.steps.values()), trace
        assert trace.sync > 0
        assert trace.follower is not None
        assert trace.follower.sync > 0
    else:
        assert (trace.turn, trace.sync, trace.follower) == (0, 0, None)

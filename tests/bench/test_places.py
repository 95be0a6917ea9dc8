"""The parts of the bench that run on the machine of a node."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest
import ray

import rayraft
from rayraft.lab.bench import session
from rayraft.lab.bench.session import on_host_of, reports_of
from rayraft.ray.placement import Place

pytestmark = pytest.mark.cluster


def test_something_is_done_where_the_node_is(
    start_group: Callable[..., rayraft.Handle], monkeypatch: pytest.MonkeyPatch
) -> None:
    [report] = reports_of(start_group(rayraft.KeyValue, "places", nodes=1))
    assert on_host_of(report, os.getpid) == os.getpid(), "on this machine no task is needed"
    monkeypatch.setattr(session, "os", SimpleNamespace(uname=lambda: SimpleNamespace(nodename="elsewhere")))
    assert on_host_of(report, os.getpid) != os.getpid()
    assert on_host_of(report, os.path.exists, report.directory)
    monkeypatch.setattr(session, "ELSEWHERE_SECONDS", 0.5)
    with pytest.raises(ray.exceptions.GetTimeoutError):
        on_host_of(replace(report, home=Place("machine", "nowhere")), os.getpid)

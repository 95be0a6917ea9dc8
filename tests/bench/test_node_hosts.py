"""The parts of the bench that run on the machine of a node."""

import os
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest
import ray

import rayraft
from rayraft.bench import session
from rayraft.bench.session import call_on_node_host, node_reports
from rayraft.ray.machines.placement import Place

pytestmark = pytest.mark.cluster


def test_call_on_node_host_runs_locally_or_as_a_task_on_the_nodes_machine(
    start_group: Callable[..., rayraft.Handle], monkeypatch: pytest.MonkeyPatch
) -> None:
    [report] = node_reports(start_group(rayraft.KeyValue, "places", nodes=1))
    assert call_on_node_host(report, os.getpid) == os.getpid(), "on this machine no task is needed"
    monkeypatch.setattr(session, "os", SimpleNamespace(uname=lambda: SimpleNamespace(nodename="elsewhere")))
    assert call_on_node_host(report, os.getpid) != os.getpid()
    assert call_on_node_host(report, os.path.exists, report.directory)
    monkeypatch.setattr(session, "REMOTE_TASK_TIMEOUT_SECONDS", 0.5)
    with pytest.raises(ray.exceptions.GetTimeoutError):
        call_on_node_host(replace(report, home=Place("machine", "nowhere")), os.getpid)


def test_a_shared_hostname_does_not_make_a_node_local(ray_cluster: None, monkeypatch: pytest.MonkeyPatch) -> None:
    host, nodes = os.uname().nodename, ray.nodes()
    assert session.is_this_machine(host)
    monkeypatch.setattr(ray, "nodes", lambda: [*nodes, {"NodeManagerAddress": "clone", "NodeManagerHostname": host}])
    assert not session.is_this_machine(host)

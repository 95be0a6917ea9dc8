"""A client on another network and Python version, which reaches its group only through the gateway's port."""

from __future__ import annotations

import secrets
import sys
import time
from contextlib import AbstractContextManager

import pytest

import rayraft
from rayraft.lab.chaos.machines import RAY_PORT, wait_for
from rayraft.lab.history import History, Kind, Verdict, check
from rayraft.lab.history.models import KeyValueEntry
from tests.machines.gateway_agents import SHORT_TIMEOUT, Network, Operator, Workload
from tests.machines.gateway_site import BALANCER, CLUSTER, GATEWAY_PORTS, LAPTOP, PUBLIC_PORT, WAIT_SECONDS, Agent, Site
from tests.machines.other_python import client_python

pytestmark = [pytest.mark.long, pytest.mark.cluster]
CALLS_BETWEEN_FAULTS = 20  # by each thread


def wait_for_progress(workload: Agent) -> None:
    before = workload.completed()
    wait_for(
        lambda: all(calls >= before[name] + CALLS_BETWEEN_FAULTS for name, calls in workload.completed().items()),
        WAIT_SECONDS,
        "the client did not recover",
        every_s=0.1,
    )


def assert_only_the_public_port_is_reachable(site: Site, laptop: Agent) -> None:
    cluster, ports = site.address(CLUSTER), site.listening_ports(CLUSTER)
    control = site.agent(BALANCER, Network).reachable(cluster, ports, WAIT_SECONDS)
    assert control > {RAY_PORT, *GATEWAY_PORTS}
    assert laptop.reachable(cluster, ports, 1.0) == set()
    assert site.listening_ports(BALANCER) == {PUBLIC_PORT}


def assert_calls_time_out_during(cut: AbstractContextManager[None], workload: Agent) -> None:
    """Keep the cut until the client has given up its connection and failed to open another."""
    began = time.monotonic()
    with cut:
        wait_for(
            lambda: any("cannot reach the gateway" in message for _, message in workload.timeouts(began)),
            WAIT_SECONDS,
            "no timeout named the unreachable gateway",
            every_s=0.1,
        )
        timeouts = workload.timeouts(began)
    assert any("gateway" not in message for _, message in timeouts), "calls blocked until the connection closed"
    assert min(seconds for seconds, _ in timeouts) >= SHORT_TIMEOUT


def test_calls_through_a_gateway_stay_linearizable_despite_crashes_and_partitions() -> None:
    secret = secrets.token_hex(8)
    with Site() as site:
        operator = site.agent(CLUSTER, Operator)
        operator.start("kv", rayraft.KeyValue, str(site.data / "kv"))
        first, second = GATEWAY_PORTS
        site.start_gateway(first)
        site.start_gateway(second)
        site.start_balancer()
        network, workload = site.agent(LAPTOP, Network), site.agent(LAPTOP, Workload)
        assert_only_the_public_port_is_reachable(site, network)
        network.start_capture()
        workload.start(site.url("kv"), site.token, secret)
        wait_for_progress(workload)

        site.kill_gateway(first)  # the balancer prefers it, so it has the client's connection
        wait_for_progress(workload)
        operator.kill_leader("kv")
        wait_for_progress(workload)
        site.start_gateway(first)
        operator.kill_leader("kv")
        site.kill_gateway(second)
        wait_for_progress(workload)
        assert_calls_time_out_during(site.laptop_offline(), workload)
        wait_for_progress(workload)
        # The laptop's TCP connection stays healthy, so only the missing heartbeats reveal this cut.
        assert_calls_time_out_during(site.dropping(CLUSTER, BALANCER), workload)
        wait_for_progress(workload)

        history = History(workload.stop())
        report = check(history, KeyValueEntry())
        assert report.verdict is Verdict.LINEARIZABLE, report.explain()
        counts = [each.output for each in history.by_key()["patient-counter"] if each.kind is Kind.INCREMENT]
        assert None not in counts
        assert sorted(counts) == list(range(1, operator.get("kv.get('patient-counter')") + 1))

        # The control comes last, so once the capture has it, it has all earlier packets too.
        control = secrets.token_hex(8).encode()
        network.send_in_clear(site.address(BALANCER), PUBLIC_PORT, control)
        wait_for(lambda: network.count_packets(control), WAIT_SECONDS, "the capture missed a plain connection")
        assert network.count_packets() > len(history) / 3  # three threads can share a request
        assert operator.get("kv.get('register-0')").startswith(secret)
        for hidden in (secret.encode(), b"patient-counter", site.token.encode(), bytes.fromhex(site.token)):
            assert network.count_packets(hidden) == 0, hidden

        version, packages = workload.environment()
        print(f"{len(history)} calls from Python {version}, to a cluster on {sys.version_info[:2]}")
        assert version != sys.version_info[:2] or client_python() == sys.executable
        assert not packages & {"ray", "rocksdict"}

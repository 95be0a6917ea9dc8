"""Links on a real Ray cluster are used, and lose nothing when a process dies."""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import signal
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.links.link import Link
from rayraft.ray.spec import NodeReport
from tests.ray.support import Ledger, assert_equal_states, signal_node
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


def links(handle: rayraft.Handle) -> list[Link]:
    client, _ = handle._access.client(30.0)
    return [
        caller.link
        for caller in client._endpoints._callers.values()
        if caller.link is not None and not caller.link.lost
    ]


def wait_for_links(handle: rayraft.Handle) -> int:
    """Wait until there are links to all nodes, and return how many tokens are marked then."""

    def once_more() -> bool:
        handle.mark(f"warm-{secrets.token_hex(8)}")
        return len(links(handle)) == len(handle.cluster.nodes)

    until(once_more, what="links to all nodes")
    return len(handle.seen())


def callers(handle: rayraft.Handle) -> int:
    return sum(report.callers for report in handle.cluster.reports().values() if isinstance(report, NodeReport))


@pytest.fixture(scope="module")
def ledger(start_shared: Start) -> rayraft.Handle:
    return start_shared(Ledger, "linked")


def test_client_calls_use_direct_tcp_links(ledger: rayraft.Handle) -> None:
    count = wait_for_links(ledger)
    for number in range(300):
        assert ledger.mark(f"t{number}") == count + number + 1
        assert len(ledger.seen()) == count + number + 1
    assert callers(ledger) > 0
    assert sum(next(link._call_numbers) for link in links(ledger)) > 600, "they did go over them"
    assert_equal_states(ledger)


def test_garbage_collected_handle_closes_its_links(ledger: rayraft.Handle) -> None:
    """Its links are looked at one by one: nodes link to each other, too, and when they do is their own affair."""
    wait_for_links(ledger)
    other = rayraft.connect("linked", config=rayraft.ClientConfig(linger=31))  # an equal config would share the links
    wait_for_links(other)
    of_other = links(other)
    assert not {id(link) for link in of_other} & {id(link) for link in links(ledger)}
    del other
    gc.collect()
    until(lambda: all(link.lost for link in of_other), what="the end of its links")
    assert len(links(ledger)) == len(ledger.cluster.nodes)


def test_threads_and_coroutines_share_a_link(ledger: rayraft.Handle) -> None:
    count = wait_for_links(ledger)

    def work(name: str) -> None:
        for number in range(50):
            ledger.mark(f"{name}-{number}")

    async def many() -> None:
        await asyncio.gather(*(ledger.mark.remote(f"c-{number}") for number in range(400)))

    threads = [threading.Thread(target=work, args=(f"t{name}",)) for name in range(8)]
    for thread in threads:
        thread.start()
    asyncio.run(many())
    for thread in threads:
        thread.join()
    assert len(ledger.seen()) == count + 8 * 50 + 400
    assert set(ledger.seen().values()) == {1}


@pytest.mark.parametrize(("without", "nodes"), [("links", 3), ("channels", 1)])
def test_group_serves_with_direct_links_disabled(start_group: Start, without: str, nodes: int) -> None:
    ledger = start_group(Ledger, f"no-{without}", nodes=nodes, settings=rayraft.Settings(**{without: False}))
    for number in range(50):
        ledger.mark(f"t{number}")
    assert not links(ledger)
    assert callers(ledger) == 0


def test_node_listens_within_the_configured_port_range(start_group: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    ledger = start_group(Ledger, "ports", nodes=1, settings=rayraft.Settings(link_ports=(port, port + 20)))
    offer = ray.get(ledger.cluster.actor(1).offer_link.remote())
    assert port <= offer.port <= port + 20
    assert offer.host == ray.util.get_node_ip_address()


def test_large_and_small_replies_interleave_correctly(ledger: rayraft.Handle) -> None:
    large = "x" * (4 << 20)
    ledger.mark(large)
    for number in range(1, 21):
        assert ledger.deposit("small", 1) == number
        assert ledger.seen()[large] == 1
        assert ledger.balance_of("small") == number


@pytest.mark.long
@pytest.mark.parametrize("how", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)])
def test_commands_apply_exactly_once_across_leader_failures(start_group: Start, how: signal.Signals) -> None:
    """Commands on their way to the old leader are sent again to the next one."""
    ledger = start_group(Ledger, f"gone-{how.name.lower()}", nodes=3)
    count = wait_for_links(ledger)
    stop = threading.Event()
    sent: list[str] = []

    def work(name: int) -> None:
        while not stop.is_set():
            token = f"{name}-{len(sent)}-{threading.get_ident()}"
            ledger.mark(token)
            sent.append(token)

    threads = [threading.Thread(target=work, args=(name,)) for name in range(4)]
    for thread in threads:
        thread.start()
    stopped: list[int] = []
    try:
        for _ in range(2):
            before = len(sent)
            until(lambda before=before: len(sent) > before + 200, what="calls")
            stopped.append(signal_node(ledger, ledger.cluster.leader(), how))
            before = len(sent)
            until(lambda before=before: len(sent) > before + 200, what="calls to the next leader")
            if how is signal.SIGSTOP:
                os.kill(stopped.pop(), signal.SIGCONT)
            until(lambda: len(ledger.cluster.digests()) == 3, what="all nodes")
    finally:
        for pid in stopped:
            if how is signal.SIGSTOP:
                os.kill(pid, signal.SIGCONT)
        stop.set()
        for thread in threads:
            thread.join()
    seen = ledger.seen()
    assert set(sent) <= set(seen)
    assert set(seen.values()) == {1}
    assert len(seen) == count + len(sent)
    assert_equal_states(ledger)


@pytest.mark.long
def test_killed_clients_do_not_affect_other_clients(start_group: Start) -> None:
    @ray.remote(num_cpus=0)
    class Caller:
        def __init__(self, ledger: rayraft.Handle) -> None:
            self.ledger = ledger

        def work(self, name: str, count: int) -> int:
            for number in range(count):
                self.ledger.mark(f"{name}-{number}")
            until(lambda: links(self.ledger))
            return len(links(self.ledger))

    ledger = start_group(Ledger, "killed-callers")
    wait_for_links(ledger)
    victims = [Caller.remote(ledger) for _ in range(3)]
    for number, victim in enumerate(victims):
        assert ray.get(victim.work.remote(f"v{number}", 200))
        victim.work.remote(f"w{number}", 1_000_000)
    before = callers(ledger)
    for victim in victims:
        ray.kill(victim)
    for number in range(300):
        ledger.mark(f"mine-{number}")
    assert set(ledger.seen().values()) == {1}
    assert before >= 4
    assert_equal_states(ledger)


PROGRAM = """
    import threading, sys, ray, rayraft
    ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
    values = rayraft.start(rayraft.KeyValue, name="ends", nodes=1, data_dir=sys.argv[1], supervise=False)
    for number in range(300):
        values.put("n", number)

    def work():
        try:
            while True:
                values.put("m", 1)
        except rayraft.RayraftError:
            pass

    for _ in range(4):
        threading.Thread(target=work, daemon=True).start()
    for number in range(300):
        values.put("n", number)
    print("reached", flush=True)
    {end}
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "end", ["pass", *(pytest.param(end, marks=pytest.mark.slow) for end in ("ray.shutdown()", "raise SystemExit(0)"))]
)
def test_process_exits_without_a_traceback_while_calls_are_in_flight(tmp_path: Path, end: str) -> None:
    """The callers get an error, and nothing is printed about it."""
    program = textwrap.dedent(PROGRAM).format(end=end)
    found = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True, timeout=120, check=False
    )
    assert "reached" in found.stdout
    assert found.returncode == 0, found.stderr
    assert "core worker has already been shutdown" not in found.stderr
    assert "Traceback" not in found.stderr, found.stderr

"""Links on a real Ray cluster are used, and survive the end of a client."""

import asyncio
import gc
import secrets
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable

import pytest
import ray

import rayraft
from rayraft.lab.ports import reserve_port
from rayraft.links.link import Link
from rayraft.ray.spec import NodeReport
from tests.ray.support import Ledger, assert_equal_states
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


def links(handle: rayraft.Handle) -> list[Link]:
    client, _ = handle._access.client(30.0)
    return [
        caller.link for caller in client.endpoints._callers.values() if caller.link is not None and not caller.link.lost
    ]


def wait_for_links(handle: rayraft.Handle) -> int:
    """Wait until there are links to all nodes, and return how many tokens are marked then."""

    def once_more() -> bool:
        handle.mark(f"warm-{secrets.token_hex(8)}")
        return len(links(handle)) == len(handle.cluster.nodes)

    until(once_more, what="links to all nodes")
    return len(handle.seen())


def callers(handle: rayraft.Handle) -> int:
    return sum(report.callers for report in handle.cluster.status().values() if isinstance(report, NodeReport))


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
    port = reserve_port()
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


def test_killed_client_does_not_affect_other_clients(ledger: rayraft.Handle) -> None:
    @ray.remote(num_cpus=0)
    class Caller:
        def __init__(self, ledger: rayraft.Handle) -> None:
            self.ledger = ledger

        def work(self, name: str, count: int) -> int:
            for number in range(count):
                self.ledger.mark(f"{name}-{number}")
            until(lambda: links(self.ledger))
            return len(links(self.ledger))

    victim = Caller.remote(ledger)
    assert ray.get(victim.work.remote("victim", 20))
    victim.work.remote("interrupted", 1_000_000)
    until(lambda: "interrupted-0" in ledger.seen(), what="its calls")
    ray.kill(victim)
    for number in range(50):
        ledger.mark(f"mine-{number}")
    assert set(ledger.seen().values()) == {1}
    assert_equal_states(ledger)


PROGRAM = """
    import threading, sys, ray, rayraft
    ray.init(address=sys.argv[1], log_to_driver=False)
    ledger = rayraft.connect("linked")

    def work():
        try:
            while True:
                ledger.deposit("thread", 1)
        except rayraft.RayraftError:
            pass

    for _ in range(4):
        threading.Thread(target=work, daemon=True).start()
    for _ in range(100):
        ledger.deposit("main", 1)
    print("reached", flush=True)
    {end}
"""


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize("end", ["pass", "ray.shutdown()"])
def test_process_exits_without_a_traceback_while_calls_are_in_flight(end: str) -> None:
    """The callers get an error, and nothing is printed about it."""
    program = textwrap.dedent(PROGRAM).format(end=end)
    found = subprocess.run(
        [sys.executable, "-c", program, ray.get_runtime_context().gcs_address],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert "reached" in found.stdout
    assert found.returncode == 0, found.stderr
    assert "core worker has already been shutdown" not in found.stderr
    assert "Traceback" not in found.stderr, found.stderr

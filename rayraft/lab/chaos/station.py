"""The per-machine agent (station): clients that record their history, and an observer of the local nodes."""

import contextlib
import os
import random
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import ray

from rayraft.connecting import connect as connect_to_object
from rayraft.errors import CommandTimeout, NoSuchGroup, Overloaded, TooStale
from rayraft.lab.chaos.bulk import BLOCK_COUNT, block_items, block_register, read_block
from rayraft.lab.chaos.load import Throttle
from rayraft.lab.chaos.records import Call, Journal, NodeObservation
from rayraft.lab.chaos.testbed.machines import selector
from rayraft.lab.history import Kind, Operation
from rayraft.lab.threads import start_daemon_thread
from rayraft.ray.admin.cluster import find_cluster
from rayraft.ray.discovery.names import shard_number_of
from rayraft.ray.sharding.cluster import groups_of
from rayraft.ray.spec import NodeReport
from rayraft.ray.typed_handles import Handle
from rayraft.util.backoff import Backoff

STOP_SIGNAL_FILE: Final = "stop"  # the clients stop when a file with this name exists
ACTIVE_KEYS_PER_VALUE_TYPE: Final = 3  # keys of each type in use at a time
# How long a key is used. Histories are checked per key, and long ones are slow to check.
KEY_ROTATION_SECONDS: Final = 2.0
NODE_REPORT_INTERVAL_SECONDS: Final = 0.1, 0.5  # between node reports, under full and under minimal load
NODE_LOOKUP_INTERVAL_SECONDS: Final = 2.0  # the interval between lookups of shards and their local nodes
RETRY_DELAY_SECONDS: Final = 0.1  # the delay after a failed call
BULK_CLIENT_SUFFIX: Final = "-bulk"
BULK_PAUSE_SECONDS: Final = 0.2  # between the blocks that one machine rewrites
GROUP_LOOKUP_BACKOFF: Final = 0.1, 1.0  # the initial and maximum backoff between lookups of the group at the Ray head
ARCHIVE_DURABILITY_PROBABILITY: Final = 0.1  # that a command waits for the archive


@dataclass(frozen=True, slots=True)
class GatewayAccess:
    """What a client needs to connect through the gateway."""

    address: str
    token: str
    ca_file: Path


@dataclass(frozen=True, slots=True)
class ClientPlan:
    """The workload of the test clients on each machine."""

    clients: int = 2
    timeout_s: float = 10.0
    pause_s: float = 0.0  # between calls
    machines: frozenset[int] | None = None  # the machines that run clients; None means all
    bulk: bool = False  # whether each machine with clients also rewrites blocks of `rayraft.lab.chaos.bulk`
    archive: bool = False  # whether some commands use ``durability="archive"``

    def clients_on(self, machine: int) -> int:
        return self.clients if self.machines is None or machine in self.machines else 0


def start_on_each_machine(machines: Sequence[int], kind: type, *arguments: Any) -> None:
    """Start a detached actor on each machine. Ray restarts it after a crash, or when its machine is back."""
    actor = ray.remote(num_cpus=0, max_restarts=-1)(kind)
    options: dict[str, Any] = {"namespace": "rayraft-chaos", "lifetime": "detached"}
    started = [
        actor.options(name=f"{kind.__name__}-m{machine}", label_selector=selector([machine]), **options).remote(
            machine, *arguments
        )
        for machine in machines
    ]
    ray.get([each.__ray_ready__.remote() for each in started], timeout=300)


def gateway_for(gateway: GatewayAccess | None, machine: int, client: int = 0) -> GatewayAccess | None:
    """Return the gateway for every other client, so that each kind of client also connects directly."""
    return None if (machine + client) % 2 else gateway


def connect(group: str, timeout_s: float, gateway: GatewayAccess | None = None) -> Handle:
    """Connect to a group, retrying until the Ray head and the group respond."""
    backoff = Backoff(*GROUP_LOOKUP_BACKOFF)
    while True:
        try:
            if gateway is None:
                return connect_to_object(group, timeout=timeout_s)
            url = f"rayraft://{gateway.address}/{group}"
            return connect_to_object(url, timeout=timeout_s, token=gateway.token, ca_file=gateway.ca_file)
        except Exception:
            time.sleep(backoff.next_jittered())


class Clients:
    """The test clients of one machine. They run on threads of this process, and record their calls in a journal."""

    def __init__(
        self, machine: int, group: str, directory: Path, plan: ClientPlan, gateway: GatewayAccess | None
    ) -> None:
        self._group, self._machine, self._plan = group, machine, plan
        self._stop_signal_file, self._throttle = directory / STOP_SIGNAL_FILE, Throttle(directory)
        name = f"m{machine}-{secrets.token_hex(3)}"
        self._journal = Journal(directory / f"{name}.jsonl")
        self._threads: list[threading.Thread] = []
        for index in range(plan.clients_on(machine)):
            self._start(self._run_client, f"{name}-{index}", bool(index % 2), gateway_for(gateway, machine, index))
        if plan.bulk and plan.clients_on(machine):
            self._start(self._rewrite_blocks, name + BULK_CLIENT_SUFFIX, gateway_for(gateway, machine))

    def stop(self) -> None:
        """Signal the clients of all machines to stop, and wait for those of this one."""
        self._stop_signal_file.touch()
        for thread in self._threads:
            thread.join()

    def _start(self, client: Callable[..., None], *arguments: Any) -> None:
        self._threads.append(start_daemon_thread(client, *arguments))

    def _run_client(self, client: str, reads: bool, gateway: GatewayAccess | None) -> None:
        """Make sequential calls until the `STOP_SIGNAL_FILE` exists. Unless ``reads`` is set, send only commands."""
        rng, numbers = random.Random(client), count(1)
        with connect(self._group, self._plan.timeout_s, gateway) as handle:
            durable = handle.options(durability="archive") if self._plan.archive else handle
            while not self._stop_signal_file.exists():
                chosen = durable if rng.random() < ARCHIVE_DURABILITY_PROBABILITY else handle
                self._call_and_record(client, *_choose_call(handle, chosen, f"{client}.{next(numbers)}", rng, reads))
                time.sleep(self._plan.pause_s)
                self._throttle.rest()

    def _rewrite_blocks(self, client: str, gateway: GatewayAccess | None) -> None:
        """Read each block before rewriting it, because the rewrite would hide any damage."""
        rng, numbers = random.Random(client), count(1)
        with connect(self._group, self._plan.timeout_s, gateway) as handle:
            while not self._stop_signal_file.exists():
                block, token = rng.randrange(BLOCK_COUNT), f"{client}.{next(numbers)}"
                key, reader = block_register(block), handle.options(read=rng.choice(("linearizable", "follower")))
                self._call_and_record(client, Kind.READ, key, None, partial(read_block, reader, block))
                write = partial(handle.put_many, block_items(block, token))
                self._call_and_record(client, Kind.WRITE, key, token, write)
                time.sleep(self._throttle.stretch(BULK_PAUSE_SECONDS))

    def _call_and_record(self, client: str, kind: Kind, key: str, given: Any, call: Callable[[], Any]) -> None:
        begun = time.monotonic()
        operation = Operation(client, kind, key, given, None, begun)
        self._journal.write(Call(begun, operation))
        try:
            output = call()
        except Exception as error:
            certain = _had_no_effect(error) or kind is Kind.READ
            self._journal.write(Call(time.monotonic(), operation, type(error).__name__, certain))
            time.sleep(RETRY_DELAY_SECONDS)
        else:
            ended = time.monotonic()
            self._journal.write(Call(ended, Operation(client, kind, key, given, output, begun, ended)))


class Station(Clients):
    """The actor that runs test clients on one machine and records the status of the machine's nodes.

    A restarted machine gets new clients.
    """

    def __init__(
        self, machine: int, group: str, directory: Path, plan: ClientPlan, gateway: GatewayAccess | None
    ) -> None:
        super().__init__(machine, group, directory, plan, gateway)
        start_daemon_thread(self._observe_local_nodes)

    def _observe_local_nodes(self) -> None:
        """Run one observer thread per group, including groups that start later."""
        watched: dict[str, threading.Thread] = {}
        while not self._stop_signal_file.exists():
            with contextlib.suppress(Exception):  # the Ray head is unreachable
                for group in groups_of(self._group):
                    if group not in watched or not watched[group].is_alive():
                        watched[group] = start_daemon_thread(self._observe_node, group)
            time.sleep(NODE_LOOKUP_INTERVAL_SECONDS)

    def _observe_node(self, group: str) -> None:
        actor: Any = None
        backoff = Backoff(*GROUP_LOOKUP_BACKOFF)
        while not self._stop_signal_file.exists():
            started = time.monotonic()
            try:
                actor = actor or _find_local_node(group)
                if actor is None:
                    time.sleep(NODE_LOOKUP_INTERVAL_SECONDS if "#" in group else backoff.next_jittered())
                    continue
                report = ray.get(actor.report.remote(), timeout=2.0)
                self._journal.write(_to_observation(report, self._machine, shard_number_of(group)))
                backoff.reset()
                interval = self._throttle.stretch(*NODE_REPORT_INTERVAL_SECONDS)
                time.sleep(max(0.0, interval - (time.monotonic() - started)))
            except NoSuchGroup:
                return
            except Exception:  # the node is dead, stalled or missing; look it up again
                actor = None
                time.sleep(backoff.next_jittered())


def _find_local_node(group: str) -> Any:
    """Return the actor of the newest node on this machine, or None if there is no node."""
    cluster = find_cluster(group)
    reports = [report for report in cluster.status(2.0).values() if isinstance(report, NodeReport)]
    own = [report.node_id for report in reports if report.host == os.uname().nodename]
    return cluster.actor(max(own)) if own else None


def _to_observation(report: NodeReport, machine: int, group: int) -> NodeObservation:
    fields: dict[str, Any] = {"error": str(report.error or ""), "group": group}
    if report.error is not None:
        fields["error_type"] = type(report.error).__name__
    if (replica := report.replica) is not None:
        fields |= {name: getattr(replica, name) for name in ("role", "term", "leader", "serves", "commit", "applied")}
        fields |= {"last": replica.last_index, "voters": list(replica.configuration.voters)}
        fields |= {name: getattr(replica.counters, name) for name in ("snapshots", "snapshots_installed")}
        fields["disk_state_bytes"] = replica.disk_state_bytes
    return NodeObservation(time.monotonic(), machine, report.node_id, report.pid, report.state.value, **fields)


def _choose_call(
    handle: Handle, writer: Handle, token: str, rng: random.Random, reads: bool
) -> tuple[Kind, str, Any, Callable[[], Any]]:
    """Choose a random operation on one of the keys in use. All clients switch to fresh keys at the same time."""
    epoch = int(time.monotonic() / KEY_ROTATION_SECONDS)
    which = f"{epoch}.{rng.randrange(ACTIVE_KEYS_PER_VALUE_TYPE)}"
    register, number, items = f"register-{which}", f"number-{which}", f"list-{which}"
    match rng.choices(("append", "increment", "put", "swap", "read"), (4, 2, 1, reads, 3 * reads))[0]:
        case "append":
            return Kind.APPEND, items, token, lambda: writer.append(items, token)
        case "increment":
            return Kind.INCREMENT, number, 1, lambda: writer.increment(number)
        case "put":
            return Kind.WRITE, register, token, lambda: writer.put(register, token)
        case "swap":
            stale, expected = handle.options(read="stale", max_staleness_s=60.0), None
            with contextlib.suppress(Exception):
                expected = stale.get(register)
            return Kind.CAS, register, [expected, token], lambda: writer.compare_and_swap(register, expected, token)
        case _:
            key = rng.choice((register, number, items))
            reader = handle.options(read=rng.choice(("linearizable", "follower")))
            return Kind.READ, key, None, lambda: reader.get(key)


def _had_no_effect(error: Exception) -> bool:
    """Return whether the failed call has not taken effect and never will."""
    return isinstance(error, Overloaded | TooStale) or (isinstance(error, CommandTimeout) and error.outcome_known)

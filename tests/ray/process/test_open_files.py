"""A node with a hard limit of 1,024 open files survives more clients than that."""

import contextlib
import os
import resource
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.links import eviction
from rayraft.links.descriptors import raise_open_files_limit
from rayraft.links.handshake import LinkRefused
from rayraft.ray.spec import NodeReport
from tests.ray.support import report
from tests.support import until

LIMIT = 1024


def descriptors_after_accepting(pid: int, port: int) -> int:
    """Return the number of open descriptors plus the length of the accept queue on ``port``."""
    tables = [path for name in ("tcp", "tcp6") if (path := Path(f"/proc/{pid}/net/{name}")).exists()]
    rows = [line.split() for path in tables for line in path.read_text().splitlines()]
    listeners = [row for row in rows if row[3] == "0A" and row[1].endswith(f":{port:04X}")]
    queued = sum(int(row[4].partition(":")[2], 16) for row in listeners)
    return queued + len(os.listdir(f"/proc/{pid}/fd"))  # the queue is read first, so no connection is missed


def test_client_flood_leaves_file_descriptors_for_storage_and_peers(start_group: Callable[..., rayraft.Handle]) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 4 * LIMIT:
        pytest.skip("the test itself needs 4,096 open files")
    raise_open_files_limit()
    kv = start_group(rayraft.KeyValue, "crowded", nodes=1)
    kv.put("warm", 0)
    pid = until(lambda: report(kv, 1)).pid
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (LIMIT, LIMIT))
    actor = kv.cluster.actor(1)
    offer = ray.get(actor.offer_link.remote())
    ports = actor.__ray_call__.remote(
        lambda _: {port for sock, port in eviction._tcp_sockets() if eviction._is_listening(sock)}
    )
    (ray_port,) = ray.get(ports) - {offer.port}
    with contextlib.ExitStack() as held:
        with contextlib.suppress(LinkRefused):
            for _ in range(LIMIT):
                held.enter_context(offer.connect(timeout_s=30.0)[0])
        for _ in range(LIMIT):  # as client processes do that make Ray calls
            held.enter_context(socket.create_connection((offer.host, ray_port), 60.0))
        until(lambda: descriptors_after_accepting(pid, ray_port) < LIMIT - 100, what="room for the accept queue")
        until(lambda: len(os.listdir(f"/proc/{pid}/fd")) < LIMIT - 200, what="free descriptors")
        late = rayraft.connect("crowded")
        for _ in range(12):  # RocksDB opens new files
            late.put("large", os.urandom(1 << 20))
        held.enter_context(offer.connect(is_peer=True)[0])
        late.put("after", 1)
        assert isinstance(found := kv.cluster.status()[1], NodeReport)
        assert found.pid == pid

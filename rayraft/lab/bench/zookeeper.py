"""ZooKeeper with three servers on this machine, and kazoo's lock on it, which many Python programs use."""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import shutil
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

from rayraft.lab.bench.peer_processes import MEMBERS, members
from rayraft.lab.bench.peers import START_SECONDS, NotInstalled

JAR: Final = Path("/usr/share/java/zookeeper.jar")  # of Debian's package; it names the others that it needs
MAIN: Final = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
TICK_MS: Final = 2000  # as in the example that comes with ZooKeeper, with the two limits below


@contextlib.contextmanager
def kazoo_lock(directory: Path) -> Iterator[tuple[Callable[[], None], str]]:
    """Start ZooKeeper. Yield a function that takes and gives back a lock, and the versions. Raises NotInstalled."""
    if importlib.util.find_spec("kazoo") is None:
        raise NotInstalled("kazoo is not installed (pip install rayraft[peers])")
    if not JAR.is_file() or not shutil.which("java"):
        raise NotInstalled("ZooKeeper is not installed (Debian: zookeeper)")
    with members((), directory) as found:
        ports = [[address.rpartition(":")[2] for address in three] for three in found.addresses(3)]
        found.start(
            [_command(directory / f"zookeeper-{number}", number, ports) for number in range(MEMBERS)], directory
        )
        hosts = ",".join(f"127.0.0.1:{client}" for client, _, _ in ports)
        client = _connect(hosts)
        try:
            lock = client.Lock("/rayraft-bench")

            def once() -> None:
                with lock:
                    pass

            server = ".".join(map(str, client.server_version()))
            yield once, f"ZooKeeper {server}, kazoo {version('kazoo')}"
        finally:
            client.stop()
            client.close()


def _connect(hosts: str) -> Any:
    from kazoo.client import KazooClient
    from kazoo.handlers.threading import KazooTimeoutError

    quiet = logging.Logger("kazoo")  # it would print each attempt until the servers have started
    quiet.addHandler(logging.NullHandler())
    deadline = time.monotonic() + START_SECONDS
    while True:
        client = KazooClient(hosts, logger=quiet)
        try:
            client.start(timeout=10)
        except KazooTimeoutError:
            client.close()
            if time.monotonic() > deadline:
                raise NotInstalled(f"ZooKeeper did not start within {START_SECONDS:.0f} s") from None
        else:
            return client


def _command(directory: Path, number: int, ports: list[list[str]]) -> list[str]:
    directory.mkdir(parents=True)
    (directory / "myid").write_text(f"{number + 1}\n")
    servers = "".join(
        f"server.{place}=127.0.0.1:{peer}:{election}\n" for place, (_, peer, election) in enumerate(ports, 1)
    )
    (directory / "zoo.cfg").write_text(
        f"dataDir={directory}\nclientPortAddress=127.0.0.1\nclientPort={ports[number][0]}\n"
        f"tickTime={TICK_MS}\ninitLimit=10\nsyncLimit=5\nadmin.enableServer=false\n4lw.commands.whitelist=envi\n{servers}"
    )
    return ["java", "-cp", str(JAR), MAIN, str(directory / "zoo.cfg")]

"""A process that listens on loopback, run as a thread of the test; and a network for one test."""

import shutil
import subprocess
import threading
from collections.abc import Callable

import pytest

from rayraft.links.credentials import TlsCredentials
from rayraft.links.frames import Frame, Kind
from rayraft.links.handshake import LinkParty, connect, new_key
from rayraft.links.hub import Connection, Hub, listen
from rayraft.links.link import Link, LinkLost

ME = LinkParty(1, 1)
NO_EVENTS = 0  # makes the link thread ignore a link
Answer = Callable[[Connection, Frame], None]


def in_own_network(*command: str) -> list[str]:
    """Return ``command`` wrapped to run in a new network namespace. Skips the test where that is not possible."""
    if not all(map(shutil.which, ("unshare", "ip", "iptables"))):
        pytest.skip("it needs unshare, ip and iptables")
    if subprocess.run(["unshare", "--net", "iptables", "-w", "-L"], capture_output=True).returncode:
        pytest.skip("it needs root, for a network namespace")
    return ["unshare", "--net", *command]


def echo(connection: Connection, frame: Frame) -> None:
    connection.send(Kind.REPLY, frame.number, frame.body.upper())


class Called:
    """Answers calls until the end of the ``with`` block."""

    def __init__(
        self, answer: Answer = echo, speaker: LinkParty = ME, credentials: TlsCredentials | None = None
    ) -> None:
        self._answer, self.credentials = answer, credentials
        self.key = new_key()
        self.hub = Hub(self._on_frames, self._on_end)
        listener = listen("127.0.0.1")
        self.address: tuple[str, int] = listener.getsockname()[:2]
        self.hub.accept_at(listener, self.key, speaker, credentials)
        self.ended = threading.Event()  # a connection has
        self._stop = False
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        while not self._stop:
            self.hub.poll(10.0)
        self.hub.close()

    def _on_frames(self, connection: Connection, frames: list[Frame]) -> None:
        for frame in frames:
            self._answer(connection, frame)

    def _on_end(self, _: Connection) -> None:
        self.ended.set()

    def link(self, on_end: Callable[[LinkLost], None] = lambda _: None) -> Link:
        return Link(connect(self.address, self.key, ME, 5.0, self.credentials)[0], on_end)

    def __enter__(self) -> Called:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop = True
        self.hub.wake()
        self._thread.join()

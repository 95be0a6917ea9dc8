"""The programs that run on the machines of `gateway_site`. The laptop has neither pytest nor Ray."""

from __future__ import annotations

import contextlib
import logging
import os
import random
import signal
import socket
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from multiprocessing.connection import Listener
from typing import Any

import rayraft
from rayraft.lab.history import Kind, Operation, Recording

LONG_TIMEOUT, SHORT_TIMEOUT = 110.0, 1.0  # call timeouts: longer than any outage, and shorter than most
THINK_SECONDS = 0.01
ETH_P_ALL, SO_RCVBUFFORCE = 3, 33


class Network:
    """Observes the network of its machine."""

    def __init__(self) -> None:
        self._packets: list[bytes] = []

    def reachable(self, host: str, ports: Iterable[int], timeout_s: float) -> set[int]:
        def accepts(port: int) -> bool:
            with contextlib.suppress(OSError), socket.create_connection((host, port), timeout_s):
                return True
            return False

        ports = [*ports]
        with ThreadPoolExecutor(len(ports)) as pool:
            return {port for port, is_open in zip(ports, pool.map(accepts, ports), strict=True) if is_open}

    def start_capture(self) -> None:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        with contextlib.suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        sock.bind(("eth0", ETH_P_ALL))

        def capture() -> None:
            while True:
                self._packets.append(sock.recv(1 << 17))

        threading.Thread(target=capture, daemon=True).start()

    def count_packets(self, containing: bytes = b"") -> int:
        return sum(containing in packet for packet in self._packets[:])

    def send_in_clear(self, host: str, port: int, data: bytes) -> None:
        with socket.create_connection((host, port)) as sock:
            sock.sendall(data)


class Workload:
    """Threads that call one `rayraft.KeyValue` and record the history.

    The "patient" threads outlast every outage, so all their commands are acknowledged. The "impatient" ones time out.
    """

    def __init__(self) -> None:
        self._recording = Recording(time.monotonic)
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []
        self._completed: Counter[str] = Counter()
        self._timeouts: list[tuple[float, float, str]] = []
        self._errors: list[str] = []

    def start(self, url: str, token: str, secret: str) -> None:
        """Every value that is written starts with ``secret``."""
        self._kv = rayraft.connect(url, token=token, timeout_s=LONG_TIMEOUT)
        short_timeout_kv = rayraft.connect(url, token=token, timeout_s=SHORT_TIMEOUT)
        for kind, handle in (("patient", self._kv), ("impatient", short_timeout_kv)):
            for number in range(3):
                name = f"{kind}-{number}"
                self._completed[name] = 0
                self._threads.append(threading.Thread(target=self._run, args=(name, kind, handle, secret), daemon=True))
                self._threads[-1].start()

    def _run(self, name: str, kind: str, kv: Any, secret: str) -> None:
        rng = random.Random(name)
        for step in count():
            if self._stopped.wait(rng.uniform(0, THINK_SECONDS)):
                return
            register, counter = f"register-{rng.randrange(3)}", f"{kind}-counter"
            operation, method, arguments = rng.choice(
                [
                    (Kind.INCREMENT, kv.increment, (counter, 1)),
                    (Kind.INCREMENT, kv.increment, (counter, 1)),
                    (Kind.WRITE, kv.put, (register, f"{secret}/{name}/{step}")),
                    (Kind.READ, kv.get, (rng.choice([register, counter]),)),
                ]
            )
            ticket, began = self._recording.begin(name, operation, *arguments), time.monotonic()
            try:
                self._recording.end(ticket, method(*arguments))
                self._completed[name] += 1
            except rayraft.CommandTimeout as error:
                self._timeouts.append((began, time.monotonic() - began, str(error)))
                if error.outcome_known:
                    self._recording.drop(ticket)
            except Exception:
                self._errors.append(traceback.format_exc())
                return

    def completed(self) -> dict[str, int]:
        """Return the number of successful calls of each thread."""
        assert not self._errors, self._errors[0]
        return dict(self._completed)

    def timeouts(self, since: float) -> list[tuple[float, str]]:
        """Return the duration and message of each call that began after ``since`` and timed out."""
        assert not self._errors, self._errors[0]
        return [(seconds, message) for began, seconds, message in self._timeouts[:] if began >= since]

    def stop(self) -> list[Operation]:
        """Return the history, which ends with a read of each key."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        assert not self._errors, self._errors[0]
        for key in self._recording.history().by_key():
            self._recording.end(self._recording.begin("final", Kind.READ, key), self._kv.get(key))
        return self._recording.history().operations

    def environment(self) -> tuple[tuple[int, int], set[str]]:
        """Return the Python version and the imported packages."""
        return sys.version_info[:2], {name.partition(".")[0] for name in [*sys.modules]}


class Session:
    """An interactive session, whose variables persist between calls."""

    def __init__(self) -> None:
        self._variables: dict[str, Any] = {"rayraft": rayraft, "time": time}

    def run(self, statements: str, **variables: Any) -> None:
        self._variables.update(variables)
        exec(statements, self._variables)

    def get(self, expression: str) -> Any:
        return eval(expression, self._variables)

    def error_of(self, expression: str) -> list[str]:
        """Return the class names of the exception that ``expression`` raises and of its cause."""
        try:
            self.get(expression)
        except Exception as error:
            return [type(each).__name__ for each in (error, error.__cause__) if each is not None]
        return []


class Holder(Session):
    """A session that holds a lock, and keeps checking it as it would before each write."""

    def hold(self, url: str, token: str, name: str) -> None:
        lock = rayraft.Lock(rayraft.connect(url, token=token, timeout_s=LONG_TIMEOUT), name)
        held = lock.acquire()
        self._variables.update(lock=lock, held=held)
        self._trusted_at = time.monotonic()

        def check() -> None:
            while (now := time.monotonic()) and not held.lost.is_set():
                self._trusted_at = now
                time.sleep(THINK_SECONDS)

        self._checker = threading.Thread(target=check, daemon=True)
        self._checker.start()

    def wait_until_lost(self) -> float:
        """Return the last time at which the lock seemed to be held."""
        self._checker.join()
        return self._trusted_at


class Operator(Session):
    """A session in a Ray driver."""

    def __init__(self) -> None:
        import ray

        super().__init__()
        ray.init(address="auto", log_to_driver=False, logging_level=logging.ERROR)

    def start(self, name: str, source: type | str, data_dir: str, **options: Any) -> None:
        """Start three nodes from a class or a backup, and assign the handle to the variable ``name``."""
        start: Callable[..., Any] = rayraft.restore if isinstance(source, str) else rayraft.start
        self._variables[name] = start(
            source,
            name=name,
            data_dir=data_dir,
            allow_colocated=True,
            supervise=False,
            timeout_s=LONG_TIMEOUT,
            start_timeout_s=LONG_TIMEOUT,
            **options,
        )

    def kill_leader(self, name: str) -> None:
        report, _ = self._variables[name].cluster.leader_report(LONG_TIMEOUT)
        os.kill(report.pid, signal.SIGKILL)


def serve(target: object, address: str) -> None:
    with Listener(address) as listener:
        print("listening", flush=True)
        with listener.accept() as connection, contextlib.suppress(EOFError):
            while True:
                method, args, kwargs = connection.recv()
                try:
                    connection.send((getattr(target, method)(*args, **kwargs), None))
                except Exception:
                    connection.send((None, traceback.format_exc()))


if __name__ == "__main__":
    serve(globals()[sys.argv[1]](), sys.argv[2])

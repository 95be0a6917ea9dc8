"""Run a real server with `programs/application.py`, and check what its workers wrote."""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from rayraft.client.endpoints import ReplyCallback
from tests.support import HANG_TIMEOUT, until

PROGRAMS = Path(__file__).parent / "programs"
OUTAGE_SECONDS = 2.0  # longer than a server takes to stop a worker that does not wait for its commands
TROUBLE = r"Traceback|Exception ignored|Fatal Python|Segmentation|SIGKILL|NO MERCY|WorkerLost"
_job_numbers = itertools.count(1)

Submit = Callable[[list[str]], object]


class Outages:
    """Wraps a node's ``submit``, and fails each process's commands on ``delayed/`` keys for `OUTAGE_SECONDS`.

    They are therefore stored only if the process stays alive to send them again.
    """

    def __init__(self, submit: Callable[..., None]) -> None:
        self._submit = submit
        self._ends: dict[bytes, float] = {}

    def __call__(self, node: int, request: bytes, done: ReplyCallback) -> None:
        found, now = re.search(rb"delayed/\d+/", request), time.monotonic()
        if found and now < self._ends.setdefault(found[0], now + OUTAGE_SECONDS):
            done(ConnectionError("the node is unreachable"))
        else:
            self._submit(node, request, done)


class Deployment:
    """One server and its working directory."""

    process: subprocess.Popen[bytes]

    def __init__(self, kv: Any, directory: Path, environment: dict[str, str]) -> None:
        self._kv, self._directory, self._log = kv, directory, directory / "log"
        # uWSGI embeds an interpreter, which does not know the virtual environment.
        packages = [path for path in sys.path if path.endswith("-packages")]
        path = os.pathsep.join([str(PROGRAMS), str(PROGRAMS.parents[2]), *packages])
        self._environment = {**os.environ, **environment, "PYTHONPATH": path}
        self._written: dict[str, Any] = {}
        self._workers: set[int] = set()

    @contextlib.contextmanager
    def running(self, *command: str | Path, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
        options |= {"cwd": self._directory, "env": self._environment, "start_new_session": True}
        with (
            self._log.open("ab") as log,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, **options) as self.process,
        ):
            try:
                yield self.process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.process.pid, signal.SIGKILL)
                print(self._log.read_text())  # pytest shows it after a failure

    def check(self, submit: Submit, stop: Callable[[], object]) -> None:
        """Run concurrent jobs in several workers, stop the server, and check that:

        1. Every reply reaches its own caller. Each job checks this itself.
        2. Every acknowledged write is stored, exactly once.
        3. The server and its workers exit cleanly.
        4. Every command that was pending when its worker began to exit is stored, exactly once.
        """

        def several_workers_have_served() -> bool:
            self._run(submit, "calls", 4)
            return len(self._workers) > 1

        until(several_workers_have_served, "a second worker")
        assert self._kv.get_many([*self._written]) == self._written, "acknowledged writes are lost"
        self._run(submit, "pending", 2)
        stop()
        assert self.process.wait(HANG_TIMEOUT) == 0
        until(self.workers_have_exited, "the workers to exit")
        assert self._kv.get_many([*self._written]) == self._written, "pending commands are lost"
        assert not re.findall(TROUBLE, self._log.read_text())

    def workers_have_exited(self) -> bool:
        return not any(map(_exists, self._workers))

    def _run(self, submit: Submit, kind: str, count: int) -> None:
        jobs = [f"{kind}-{next(_job_numbers)}" for _ in range(count)]
        submit(jobs)
        paths = [self._directory / f"{job}.json" for job in jobs]
        until(lambda: all(map(Path.exists, paths)) or self.process.poll() is not None, f"the jobs {jobs}")
        for path in paths:
            report = json.loads(path.read_text())
            assert report["error"] is None, report["error"]
            self._written |= report["written"]
            self._workers.add(report["pid"])


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True

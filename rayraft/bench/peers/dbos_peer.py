"""Runs DBOS, the workflow engine that rayraft is compared with, in its own process on a temporary Postgres."""

import contextlib
import importlib.util
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, NamedTuple

from rayraft.bench.peers.processes import LOOPBACK, START_TIMEOUT_SECONDS, NotInstalled, PeerProcess, wait_until_up
from rayraft.bench.peers.systems import LOAD_GENERATOR_DIR
from rayraft.lab.environment import node_niceness
from rayraft.lab.janitor import Janitor

DEBIAN_POSTGRES_DIR: Final = Path("/usr/lib/postgresql")  # Debian keeps the server's binaries off the PATH
POSTGRES_BINARY_NAMES: Final = ("initdb", "postgres", "pg_isready")
POSTGRES_USER: Final = "bench"


class WorkflowEngine(NamedTuple):
    """A running workflow engine, with functions that time a given number of steps or workflow runs."""

    version: str
    time_steps: Callable[[int], list[float]]  # timestamps before a workflow's first step and after each step
    time_runs: Callable[[int], tuple[float, list[int]]]  # the elapsed seconds, and the result of each started run
    time_bulk_runs: Callable[[int], tuple[float, list[int]]]  # the same, with the engine's fastest pattern


@contextlib.contextmanager
def start_dbos(directory: Path) -> Iterator[WorkflowEngine]:
    """Start Postgres and a DBOS application in ``directory``, which must be empty. Raises NotInstalled."""
    if importlib.util.find_spec("dbos") is None:
        raise NotInstalled("DBOS is not installed (pip install 'rayraft[peers]'; it also needs Debian's postgresql)")
    application, log = PeerProcess(), directory / "dbos" / "stderr.log"
    with contextlib.ExitStack() as stack:
        application.start(
            [sys.executable, str(LOAD_GENERATOR_DIR / "dbos_load.py")], log, as_client=True, env=_isolated_environment()
        )
        stack.callback(application.end, log.parent)
        url, server = stack.enter_context(start_postgres(directory))
        application.ask({"url": url})
        yield WorkflowEngine(
            f"DBOS {version('dbos')} on {server}",
            lambda count: application.ask({"load": "steps", "count": count}),
            lambda count: tuple(application.ask({"load": "runs", "count": count})),
            lambda count: tuple(application.ask({"load": "bulk", "count": count})),
        )


def _isolated_environment() -> dict[str, str]:
    """Return the environment without the variables that could point DBOS or libpq at another server."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("DBOS", "PG", "OTEL_"))}


def postgres_binaries() -> Path:
    """Return the Postgres binary directory: from the PATH, or else Debian's newest. Raises NotInstalled."""
    candidates = sorted(DEBIAN_POSTGRES_DIR.glob("[0-9]*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    if on_path := shutil.which("postgres"):
        candidates.insert(0, Path(on_path).resolve().parent)
    for directory in candidates:
        if all((directory / name).is_file() for name in POSTGRES_BINARY_NAMES):
            return directory
    raise NotInstalled("Postgres is not installed (Debian: postgresql)")


def _drop_privileges(*paths: Path) -> dict[str, Any]:
    """If running as root, which Postgres refuses, chown ``paths`` to another user and return `Popen` options."""
    if os.geteuid():
        return {}
    for name in ("postgres", "nobody"):
        with contextlib.suppress(KeyError):
            user = pwd.getpwnam(name)
            for path in paths:
                os.chown(path, user.pw_uid, user.pw_gid)
            return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    raise NotInstalled("Postgres cannot run as root, and neither the 'postgres' nor the 'nobody' user exists")


@contextlib.contextmanager
def start_postgres(directory: Path) -> Iterator[tuple[str, str]]:
    """Start a new Postgres with default durability. Yield its URL and version. Raises NotInstalled."""
    binaries, directory = postgres_binaries(), directory.resolve()
    # With trust authentication, every local user could run programs as the server's user.
    data, password_file, password = directory / "postgres", directory / "password", secrets.token_hex(16)
    password_file.write_text(password)
    with open(directory / "postgres.log", "w") as log:
        options = {"env": _isolated_environment(), "cwd": "/", **_drop_privileges(password_file, directory)}
        run = partial(subprocess.run, capture_output=True, text=True, timeout=START_TIMEOUT_SECONDS, **options)
        login = (f"--username={POSTGRES_USER}", f"--pwfile={password_file}", "--auth=scram-sha-256")
        created = run([binaries / "initdb", "-D", data, *login, "--encoding=UTF8", "--no-locale"])
        if created.returncode:
            hint = "; its user must be able to reach --data-dir" if "user" in options else ""
            raise NotInstalled(f"Postgres cannot create a database ({created.stderr.strip()[-500:]}){hint}")
        [address] = PeerProcess().free_addresses(LOOPBACK, 1)
        listen, priority = ["-h", LOOPBACK, "-p", address.rpartition(":")[2]], node_niceness()
        command = [str(binaries / "postgres"), "-D", str(data), *listen, "-c", "unix_socket_directories="]
        janitor = Janitor()
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
    try:
        janitor.signal_if_orphaned(server.pid, signal.SIGQUIT)
        with contextlib.suppress(OSError):  # set from here: the server's user may not raise its own priority
            os.setpriority(os.PRIO_PROCESS, server.pid, priority)
        wait_until_up("Postgres", lambda: run([binaries / "pg_isready", *listen, "-U", POSTGRES_USER]).returncode == 0)
        about = run([binaries / "postgres", "--version"]).stdout.split()[2]
        yield (
            f"postgresql://{POSTGRES_USER}:{password}@{address}/dbos?sslmode=disable&gssencmode=disable",
            f"Postgres {about}",
        )
    finally:
        server.send_signal(signal.SIGQUIT)  # immediate shutdown; SIGKILL would leak backends and shared memory
        server.wait()
        janitor.close()

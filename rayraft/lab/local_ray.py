"""Connect a lab tool to Ray, starting a local cluster if none is specified."""

import contextlib
import glob
import os
import re
import secrets
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import ray

from rayraft.lab.janitor import Janitor
from rayraft.lab.offline import mirror_home, offline_environment
from rayraft.ray.private import own_ray_processes
from rayraft.ray.session import ray_session
from rayraft.util.env_vars import preserve_env_vars

TOKEN_FILE: Final = ".ray/auth_token"
_AGENT_COMMAND: Final = re.compile(rb"^ray::\w+Agent|/agent(/main)?\.py\0")  # after and before it sets its title


def starts_ray(address: str | None) -> bool:
    """Return whether `lab_session` would start a Ray cluster, which ends with the session or with this process."""
    return not ray.is_initialized() and (address or os.environ.get("RAY_ADDRESS") or "local") == "local"


@contextlib.contextmanager
def lab_session(address: str | None = None) -> Iterator[None]:
    """Connect like `ray_session`. A new cluster runs in a temporary mirror of the user's home."""
    if not starts_ray(address):
        with ray_session(address):
            yield
        return
    home = Path(os.path.expanduser("~"))
    mirror = Path(tempfile.gettempdir(), f"rayraft-home-{secrets.token_hex(6)}")
    with Janitor() as janitor, contextlib.ExitStack() as after_shutdown, contextlib.ExitStack() as stack:
        janitor.delete(glob.escape(str(mirror)))
        mirror.mkdir(mode=0o700)
        mirror_home(mirror)
        _share_token(home, mirror)
        with preserve_env_vars(environment := offline_environment(mirror)):
            os.environ.update(environment)
            stack.enter_context(ray_session(address))
        for process in own_ray_processes():  # a second Ctrl-C can interrupt Ray's shutdown
            after_shutdown.callback(process.kill)
            for agent in _ray_agents(process.pid):
                janitor.signal_if_orphaned(agent, signal.SIGKILL)
        _share_token(mirror, home)  # if Ray has just created it, this is where clients look for it
        yield


def _ray_agents(parent: int) -> list[int]:
    """Return the PIDs of a raylet's agents on Linux. They outlive a killed cluster by a minute."""
    agents = []
    for children in Path(f"/proc/{parent}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread or the child has exited
            for pid in children.read_text().split():
                if _AGENT_COMMAND.search(Path(f"/proc/{pid}/cmdline").read_bytes()):
                    agents.append(int(pid))
    return agents


def _share_token(source: Path, target: Path) -> None:
    """Copy Ray's authentication token from one home to another that has none."""
    with contextlib.suppress(OSError):  # there is no token, or the home is read-only
        if (source / TOKEN_FILE).exists() and not (target / TOKEN_FILE).exists():
            (target / TOKEN_FILE).parent.mkdir(mode=0o700, exist_ok=True)
            (target / TOKEN_FILE).touch(mode=0o600, exist_ok=False)
            (target / TOKEN_FILE).write_bytes((source / TOKEN_FILE).read_bytes())

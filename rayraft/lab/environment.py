"""The hardware, versions and CPU priority that the results of a benchmark or chaos run depend on."""

import functools
import os
import platform
import shlex
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import ray

from rayraft.ray.process.priority import NICENESS
from rayraft.util.console import format_size
from rayraft.versions import __version__

SOURCE_ROOT: Final = Path(__file__).parents[2]
WORKER_NICENESS_ENV_VAR: Final = "RAY_worker_niceness"
RAY_DEFAULT_NICENESS: Final = 15
TYPED_COMMAND_ENV_VAR = "RAYRAFT_BENCH_COMMAND"  # on an emulated machine, the command that started the machines


def describe_environment() -> dict[str, Any]:
    """Return the software versions and hardware details that affect the results."""
    is_cli = Path(sys.argv[0]).parts[-3:] == ("rayraft", "cli", "__main__.py")  # `python -m rayraft.cli`
    program = "rayraft" if is_cli else os.path.basename(sys.argv[0])
    return {
        "rayraft": __version__,
        "ray": version("ray"),
        "rocksdict": version("rocksdict"),
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.release()}",
        "processor": _cpu_model(),
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "load_average": round(os.getloadavg()[0], 2),
        "niceness": node_niceness(),
        WORKER_NICENESS_ENV_VAR: os.environ.get(WORKER_NICENESS_ENV_VAR, f"{RAY_DEFAULT_NICENESS} (Ray's default)"),
        "commit": git_commit(),
        "command": os.environ.get(TYPED_COMMAND_ENV_VAR) or shlex.join([program, *sys.argv[1:]]),
    }


def describe_machines() -> list[str]:
    """Describe the machines in the Ray cluster, omitting their names."""
    if not ray.is_initialized():
        return []
    alive = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    return sorted(f"{each.get('CPU', 0):g} CPUs, {format_size(each.get('memory', 0))} for Ray" for each in alive)


@functools.cache
def node_niceness() -> int:
    """Return the niceness (CPU priority) of node processes. Everything compared with them runs at the same one."""
    tried = subprocess.run(["nice", "-n", str(NICENESS - os.nice(0)), "nice"], capture_output=True, text=True)
    taken = tried.stdout.strip() == str(NICENESS)
    return NICENESS if taken else int(os.environ.get(WORKER_NICENESS_ENV_VAR, RAY_DEFAULT_NICENESS))


def git_commit() -> str:
    """Return rayraft's commit, with a + for uncommitted changes, or "unknown" if it does not run from a clone."""
    # Without --git-dir, git would find the user's own repository above a virtual environment.
    git = ["git", "-C", str(SOURCE_ROOT), "--git-dir=.git"]
    try:
        head = subprocess.run([*git, "rev-parse", "--short=12", "HEAD"], capture_output=True, text=True, timeout=10)
        changed = subprocess.run([*git, "status", "--porcelain", "-uno"], capture_output=True, text=True, timeout=10)
    except OSError, subprocess.TimeoutExpired:
        return "unknown"
    return head.stdout.strip() + "+" * bool(changed.stdout.strip()) if head.returncode == 0 else "unknown"


def _cpu_model() -> str:
    try:
        with open("/proc/cpuinfo") as file:
            return next(line.partition(":")[2].strip() for line in file if line.startswith("model name"))
    except OSError, StopIteration:
        return platform.machine()

"""Run a benchmark on emulated machines. The client runs on the first one, in a new process."""

import contextlib
import glob
import json
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from rayraft.archive.urls import is_url
from rayraft.bench.plan import Plan
from rayraft.bench.scratch import DIRECTORY_TAG_ENV_VAR, directory_pattern
from rayraft.errors import BadConfiguration
from rayraft.lab.chaos.testbed import cpu_limits
from rayraft.lab.chaos.testbed.delay import Delay
from rayraft.lab.chaos.testbed.machines import Machines, RayOptions, why_not
from rayraft.lab.environment import TYPED_COMMAND_ENV_VAR
from rayraft.lab.janitor import Janitor, missing_directories
from rayraft.util.text import counted

ROUND_TRIPS_ENV_VAR: Final = "RAYRAFT_BENCH_ROUND_TRIPS"  # set only for the process on the first machine
HOST_NAME_ENV_VAR: Final = "RAYRAFT_BENCH_HOST"  # likewise


def host_name() -> str:
    """Return the name of this machine, or of the host that emulates it, which is where its files are."""
    return os.environ.get(HOST_NAME_ENV_VAR) or os.uname().nodename


def measured_round_trips() -> dict[str, float] | None:
    """Return the milliseconds to each other machine, or None if this process is not on an emulated machine."""
    return json.loads(os.environ[ROUND_TRIPS_ENV_VAR]) if ROUND_TRIPS_ENV_VAR in os.environ else None


def check_placement(plan: Plan, machines: int | None, address: str | None) -> None:
    """Raise BadConfiguration if the options that choose the machines and their network contradict each other."""
    if machines is None:
        if (plan.delay_ms is not None or plan.jitter_ms) and measured_round_trips() is None:
            raise BadConfiguration(
                "--delay-ms and --jitter-ms apply to the network between emulated machines: add --machines, such as "
                "--machines 4"
            )
    elif not isinstance(machines, int) or machines < 1:
        raise BadConfiguration(f"machines must be a number, 1 or more, not {machines!r}")
    elif address is not None:
        raise BadConfiguration("--machines starts its own Ray cluster: remove --address")


@contextlib.contextmanager
def emulated_machines(plan: Plan, count: int, cores: float) -> Iterator[Machines]:
    """Start the machines with the plan's network delay. Raises BadConfiguration.

    With ``cores``, an extra unlimited machine comes first, and each of the others is limited to that fraction of a
    core.
    """
    count, delay = count + bool(cores), Delay.parse(plan.delay_ms or 0, plan.jitter_ms)
    delay.check(count)
    if reason := why_not():
        raise BadConfiguration(f"--machines cannot simulate machines on this host: {reason}")
    print(f"Starting {counted(count, 'emulated machine')} …", file=sys.stderr, flush=True)
    with (
        Janitor() as janitor,
        contextlib.closing(Machines(count, ray=RayOptions(cores=cores), delay=delay)) as machines,
    ):
        _assign_chores(janitor, machines, plan)
        with machines:  # closed twice, because a second Ctrl-C can interrupt the first time
            yield machines


def _assign_chores(janitor: Janitor, machines: Machines, plan: Plan) -> None:
    """The machines' processes die with this one. Have the janitor remove what they leave on the host."""
    janitor.delete(glob.escape(str(machines.base)))
    janitor.run_if_orphaned(["ip", "link", "del", machines.network])
    janitor.delete_if_empty([cpu_limits.directory_pattern(machines.network)])
    for parent in (tempfile.gettempdir(), plan.disks.data_dir, plan.archive):
        if parent and not is_url(str(parent)):
            janitor.delete(directory_pattern(Path(parent, f"rayraft-{machines.network}")) + "*")
            janitor.delete_if_empty([] if plan.disks.keep else missing_directories(Path(parent)))


def run_on_first_machine(machines: Machines, command: Sequence[str], typed_command: str = "") -> int:
    """Measure the round trips from the first machine, run the command there, and return its exit code."""
    round_trips = {to: round(machines.round_trip_ms(1, to), 3) for to in machines.machines if to != 1}
    # Entering the machine resets the working directory, which relative paths in the command depend on.
    command = ["env", f"--chdir={os.getcwd()}", *command]
    environment = {ROUND_TRIPS_ENV_VAR: json.dumps(round_trips), TYPED_COMMAND_ENV_VAR: typed_command}
    environment[DIRECTORY_TAG_ENV_VAR] = machines.network
    environment[HOST_NAME_ENV_VAR] = host_name()
    return machines.popen(1, command, environment=environment).wait()

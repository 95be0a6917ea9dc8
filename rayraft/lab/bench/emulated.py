"""Run a benchmark on emulated machines. The client runs on the first one, in a new process."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from typing import Final

from rayraft.errors import BadConfiguration
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.report.metrics import TYPED_COMMAND_ENV_VAR
from rayraft.lab.chaos.delay import Delay
from rayraft.lab.chaos.machines import Machines, RayOptions, why_not

ROUND_TRIPS_ENV_VAR: Final = "RAYRAFT_BENCH_ROUND_TRIPS"  # set only for the process on the first machine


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
    with Machines(count, ray=RayOptions(cores=cores), delay=delay) as machines:
        yield machines


def run_on_first_machine(machines: Machines, command: Sequence[str], typed_command: str = "") -> int:
    """Measure the round trips from the first machine, run the command there, and return its exit code."""
    round_trips = {to: round(machines.round_trip_ms(1, to), 3) for to in machines.machines if to != 1}
    # Entering the machine resets the working directory, which relative paths in the command depend on.
    command = ["env", f"--chdir={os.getcwd()}", *command]
    environment = {ROUND_TRIPS_ENV_VAR: json.dumps(round_trips), TYPED_COMMAND_ENV_VAR: typed_command}
    return machines.popen(1, command, environment=environment).wait()

"""The `reshard` command."""

from typing import Annotated

import typer
from rich.markup import escape
from rich.progress import BarColumn, Progress, TaskID, TaskProgressColumn, TimeElapsedColumn

from rayraft.cli.common import (
    HELP_PANEL_OPERATIONS,
    RayAddressOption,
    TimeoutOption,
    argument,
    command,
    echo,
    stderr_console,
    warn,
)
from rayraft.machine.sharding.reshard_request import ReshardRequest
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.ray.sharding.requests import continuation_advice
from rayraft.sharding.resharding import MOVING_PHASE
from rayraft.util.text import counted

STEPS_WITHOUT_A_TERMINAL = 10  # the number of lines while keys move
FIRST_SHARDS_WARNING = (
    "with several shards, a watch of a prefix without a {tag} ends with BadCall. So does a batch, a transaction or a "
    "put_many whose keys have no common {tag}, unless its handle has chunked=True"
)


@command(HELP_PANEL_OPERATIONS, exit_codes="0 on success, 1 on failure, 2 on a usage error, 130 on Ctrl-C.")
def reshard(
    name: Annotated[str, argument("NAME", "Name of the object, with or without shards.")],
    shards: Annotated[int, argument("N", "New number of shards.", min=1)],
    timeout: TimeoutOption = 3600.0,
    address: RayAddressOption = None,
) -> None:
    """Change the number of shards without downtime.

    Stores the target and shows the progress, while the object's supervisor starts new shards, moves the keys in batches
    and retires surplus shards. Clients follow the keys automatically. The reshard continues after Ctrl-C or a timeout.
    To roll it back, run this command with the old number.
    """
    whole, _, part = name.partition("#")
    if part:
        raise typer.BadParameter(f"{name!r} is a single shard of a sharded object: use {whole!r} instead")
    with ray_session(address, local=False):
        cluster, display = ShardedCluster(name), PhaseDisplay()
        if len(cluster.numbers) == 1 < shards:
            warn(FIRST_SHARDS_WARNING)
        try:
            with display.progress:
                cluster._reshard(shards, timeout, lambda table: None, display.show)
        except KeyboardInterrupt:
            advice = f"To see whether it has begun, run `rayraft status {name}`"
            if display.request is not None:
                advice = continuation_advice(name, display.request)
            echo(f"No longer following the reshard. {advice}", err=True)
            raise
    echo(f"{name} now has {counted(shards, 'shard')}")


class PhaseDisplay:
    """Shows a progress bar for each phase on a terminal, and otherwise a line for each phase and step."""

    def __init__(self) -> None:
        columns = "{task.description}", BarColumn(), TaskProgressColumn(), TimeElapsedColumn()
        self.progress = Progress(*columns, console=stderr_console, disable=not stderr_console.is_terminal)
        self.request: ReshardRequest | None = None
        self._task: TaskID | None = None
        self._shown = "", 0

    def show(self, request: ReshardRequest) -> None:
        self.request, phase = request, request.phase or "waiting for the supervisor"
        percent = request.percent_moved if phase == MOVING_PHASE else None
        if phase != self._shown[0]:
            self._complete_task()
            self._task = self.progress.add_task(escape(phase), total=None)
        if percent is not None and self._task is not None:
            self.progress.update(self._task, total=100, completed=percent)
        if not request.is_running and not request.error:
            self._complete_task()
        shown, self._shown = self._shown, (phase, STEPS_WITHOUT_A_TERMINAL * (percent or 0) // 100)
        if self.progress.disable and shown != self._shown:
            stderr_console.print(escape(phase) + ("" if percent is None else f": {percent}% moved"))

    def _complete_task(self) -> None:
        if self._task is not None:
            self.progress.update(self._task, total=1, completed=1)

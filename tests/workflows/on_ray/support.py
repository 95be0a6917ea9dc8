"""Helpers for tests of workflows in real processes."""

import os
import signal

import rayraft
from rayraft.ray.discovery.names import actor_names, is_worker_of

WAIT_TIMEOUT = 120.0


def workflow_actors() -> list[str]:
    return [name for name in actor_names() if is_worker_of("coord", name)]


@rayraft.step
def die_until(attempt: int) -> None:
    if rayraft.this_step().attempt < attempt:
        os.kill(os.getpid(), signal.SIGKILL)

"""Restarts the workflow actors that an installation of another version has kept from loading rayraft."""

from collections.abc import Sequence
from typing import Any

import ray

from rayraft.errors import WrongVersion
from rayraft.ray.admin.actors import gather
from rayraft.util.lazy import load_workflows

ANSWER_TIMEOUT_SECONDS = 30.0


def restart_stalled_workers(actors: Sequence[Any]) -> None:
    """Restart each workflow actor that cannot finish its imports, so that it loads the installed version.

    Such an actor stays alive, so nothing would replace it, and its pool's runs would wait forever. A worker finishes
    its imports before it claims a run, so this interrupts no step.
    """
    imports = {number: actor.__ray_call__.remote(lambda _: load_workflows()) for number, actor in enumerate(actors)}
    for number, result in gather(imports, ANSWER_TIMEOUT_SECONDS).items():
        if isinstance(result, WrongVersion):
            ray.kill(actors[number], no_restart=False)

"""Run a short Ray task on a given machine."""

from collections.abc import Callable
from typing import Any

import ray

from rayraft.ray.machines.placement import Place


def submit_on_machine(place: Place, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Return the ObjectRef of a task that needs no free CPU and is not retried, unless Ray ``options`` say so."""
    return ray.remote(num_cpus=0, max_retries=0)(function).options(**place.options(), **options).remote(*arguments)

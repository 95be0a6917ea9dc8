"""What `rayraft.get` needs from Ray. `rayraft.ray.client.values` fills it in once the process has imported Ray."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rayraft.errors import CommandTimeout


@dataclass(slots=True)
class RayReferences:
    types: tuple[type, ...] = ()  # what ``ray.get`` accepts
    # Takes a reference or a list, and a timeout. It raises ``timeout_error`` if that passes.
    get: Callable[[Any, float | None], Any] = lambda references, timeout_s: None
    timeout_error: type[CommandTimeout] = CommandTimeout  # with Ray, it is also Ray's GetTimeoutError


ray_references = RayReferences()

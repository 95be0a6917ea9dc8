"""Walk the objects that an actor's attributes hold."""

import gc
from collections import deque
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any

MAX_OBJECTS = 100_000  # for each walk, nearest first


def reachable(root: Any, actor: Any) -> Iterator[Any]:
    """Yield what an object holds, but nothing that it finds through the actor, a class or a module."""
    seen = {id(root)}
    waiting = deque([root])
    while waiting:
        value = waiting.popleft()
        if value is actor or isinstance(value, (type, ModuleType)):
            continue
        yield value
        parts = (value.__closure__ or ()) if type(value) is FunctionType else gc.get_referents(value)
        for part in parts[: MAX_OBJECTS - len(seen)]:
            if id(part) not in seen:
                seen.add(id(part))
                waiting.append(part)

"""The static type of the class passed to `rayraft.start`. Not used at run time."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing import TypeAlias

    from ray.actor import ActorClass

    from rayraft.machine.typed import Instance

    ClassOf: TypeAlias = type[Instance] | ActorClass[Instance]

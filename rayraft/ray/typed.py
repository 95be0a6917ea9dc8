"""The static type of the class passed to `rayraft.start`. Not used at run time."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ray.actor import ActorClass

    from rayraft.machine.typed import Instance

    type ClassOf = type[Instance] | ActorClass[Instance]

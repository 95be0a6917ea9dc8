"""The static type of the class passed to `rayraft.start`."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ray.actor import ActorClass

type ClassOf[Instance] = type[Instance] | ActorClass[Instance]

"""Find a transient attribute that still refers to an object which the stored state has replaced."""

from collections.abc import Mapping
from typing import Any

from rayraft.durable_actors.constants import is_immutable, is_lock
from rayraft.durable_actors.declaration import RESTORED_HOOK
from rayraft.durable_actors.origin import digests_of
from rayraft.durable_actors.reachable import reachable
from rayraft.errors import BadConfiguration


def values_to_keep(
    actor: Any, transient: Mapping[str, Any], initial: Mapping[str, Any], restored: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the initial values that such an attribute needs, and that can stay because the stored ones are equal.

    Raise BadConfiguration if a stored one differs.
    """
    holders = _holders(transient, actor)
    kept: dict[str, Any] = {}
    if not holders:
        return kept
    for name, old in initial.items():
        new = restored.get(name, old)
        if new is old or is_immutable(old, actor) or is_lock(old):
            continue
        holder = _holder_of(old, holders, actor)
        if holder is None:
            continue
        if digests_of({name: old}, actor) != digests_of({name: new}, actor):
            raise BadConfiguration(
                f"the transient self.{holder} of {type(actor).__name__} refers to the self.{name} from __init__, which "
                "the stored state has replaced, so the actor has not started. The state is intact. Rebuild "
                f"self.{holder} in {RESTORED_HOOK}, or remove it from transient= so that both are saved"
            )
        others = {other: value for other, value in {**restored, **transient}.items() if other != name}
        if _holder_of(new, _holders(others, actor), actor) is None:
            kept[name] = old
    return kept


def _holders(attributes: Mapping[str, Any], actor: Any) -> dict[int, str]:
    return {id(each): name for name, value in attributes.items() for each in reachable(value, actor)}


def _holder_of(value: Any, holders: Mapping[int, str], actor: Any) -> str | None:
    """Look for the value, and for its arrays and tensors, which is what an optimizer holds.

    Its other parts may be settings that two attributes merely share.
    """
    arrays = [each for each in reachable(value, actor) if hasattr(type(each), "__dlpack__")]
    return next((holders[id(part)] for part in (value, *arrays) if id(part) in holders), None)

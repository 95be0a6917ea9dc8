"""Convert the state of a `KeyValue` for an upgrade to a subclass that has its own ``__getstate__``.

The inherited state has a private form, which the subclass's ``__setstate__`` would misread. So the stored attributes
are given to an instance of the new class, and its ``__getstate__`` produces the state.
"""

from typing import Any, NamedTuple, NoReturn

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.layout import attributes_of, set_attribute
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.state import has_store_state, object_state, overrides_store_state, store_base
from rayraft.machine.wire.requests import WHOLE_STATE_RULES


class ConvertedState(NamedTuple):
    """A state that the new class's ``__getstate__`` has already produced."""

    state: Any


class _Absent:
    """Stands in for an attribute that the new ``__getstate__`` needs and the stored object lacks."""

    def __reduce__(self) -> NoReturn:
        raise TypeError("the new __getstate__ needs an attribute that the stored object lacks")


def needs_conversion(old: type, new: type) -> bool:
    return has_store_state(old) and overrides_store_state(new) and not APPLY_CONTEXT.predates(WHOLE_STATE_RULES)


def build_converted(owner: Owner, state: Any) -> Any:
    """Build an instance of the ``owner``'s class from an inherited ``state``. It lacks the attributes that are new."""
    if isinstance(state, ConvertedState):
        return owner.build(state.state)
    new: Any = object.__new__(owner.cls) if owner.referenced is None else owner.referenced
    for name, value in owner.added.items():
        set_attribute(new, name, value)
    store_base(owner.cls).__setstate__(new, state)
    own_state = _state_with_placeholders(new)
    object.__setattr__(new, "__dict__", {})  # not cleared, because it may be the state
    new.__setstate__(own_state)
    for name, value in attributes_of(new).items():
        if isinstance(value, _Absent):
            object.__delattr__(new, name)
    return new


def _state_with_placeholders(obj: Any) -> Any:
    """Add only the placeholders that are needed, because the class may have its own default for a missing attribute."""
    while True:
        try:
            return object_state(obj)
        except (AttributeError, KeyError) as error:
            name = error.name if isinstance(error, AttributeError) else next(iter(error.args), None)
            if not isinstance(name, str) or name in attributes_of(obj):
                raise
            set_attribute(obj, name, _Absent())

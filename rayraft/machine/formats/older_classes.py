"""Give a class that an earlier version of Python has pickled what the standard library has added to it since."""

from annotationlib import ForwardRef
from dataclasses import make_dataclass
from types import get_original_bases, new_class
from typing import Any

_DATACLASS_REPLACE = vars(make_dataclass("Empty", []))["__replace__"]
_OLD_PROTOCOL_HOOK = "Protocol.__init_subclass__.<locals>._proto_hook"  # until Python 3.11


def add_current_attributes(cls: type, attributes: dict[str, Any]) -> None:
    """Update the pickled ``attributes`` of a class."""
    if "_replace" in attributes and issubclass(cls, tuple):
        attributes.setdefault("__replace__", attributes["_replace"])
    if "__dataclass_fields__" in attributes:
        attributes.setdefault("__replace__", _DATACLASS_REPLACE)
    if getattr(attributes.get("__subclasshook__"), "__qualname__", "") == _OLD_PROTOCOL_HOOK:
        del attributes["__subclasshook__"]
    if vars(cls).get("_is_protocol") and "__protocol_attrs__" not in attributes:
        _add_protocol_members(cls, attributes)


def _add_protocol_members(cls: Any, attributes: dict[str, Any]) -> None:
    """Without these, every object would be an instance."""
    own = {name: value for name, value in attributes.items() if not name.startswith(("_abc_", "__rayraft_"))}
    twin: Any = new_class(cls.__name__, get_original_bases(cls), exec_body=lambda namespace: namespace.update(own))
    members = attributes["__protocol_attrs__"] = twin.__protocol_attrs__
    attributes["__non_callable_proto_members__"] = {name for name in members if not callable(getattr(twin, name, None))}


class OlderForwardRef:
    """Becomes a `ForwardRef`, whose attributes had other names before Python 3.14."""

    __slots__ = ForwardRef.__slots__

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        slots = state[1]
        reference: Any = self
        reference.__class__ = ForwardRef
        reference.__init__(slots["__forward_arg__"], module=slots.get("__forward_module__"))

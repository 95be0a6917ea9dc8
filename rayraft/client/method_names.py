"""Methods of the user's class whose names a handle or a batch uses itself.

Python looks an operator up on the type, and a name on the instance first. So an attribute of the instance changes
``handle.close()`` and ``batch.__len__()``, but not ``Handle.close(handle)``, ``len(batch)`` or ``with handle:``.
"""

from typing import TYPE_CHECKING, Any, NoReturn

from rayraft.errors import BadCall
from rayraft.machine.api.decorators import is_ordinary
from rayraft.machine.api.guards import OTHER_METHODS_KEY

if TYPE_CHECKING:
    from rayraft.client.handle import Group

_OWN_SPECIAL_METHODS = frozenset({"__aenter__", "__aexit__", "__enter__", "__exit__", "__getitem__", "__len__"})


def get_method(handle: Any, name: str) -> Any:
    """Return a method of your class from a handle or a batch, even if the handle has an attribute of that name.

    ``rayraft.get_method(auction, "close")()`` runs your ``close``. Raises AttributeError if there is no such method.
    """
    return getattr(handle, name) if is_ordinary(name) else handle._method(name)


def other_methods(group: Group) -> set[str]:
    """Return the names of the class's private methods, and of those that have one of the handle's own names."""
    return set(map(str, group.sealed.get(OTHER_METHODS_KEY, ())))


def serve_special_methods(owner: Any, group: Group) -> None:
    """Give the class's special methods precedence over those of a handle or a batch, when they are called by name."""
    for name in (_OWN_SPECIAL_METHODS & group.commands) | (_OWN_SPECIAL_METHODS & group.queries):
        if hasattr(owner.__class__, name):
            vars(owner)[name] = _SpecialMethod(owner, name)


class _SpecialMethod:
    """Looks the method up only when it is used, because that connects to the group."""

    def __init__(self, owner: Any, name: str) -> None:
        self._owner = owner
        self._name = name

    @property
    def __call__(self) -> Any:  # adds no frame, so that the method can see whether its caller awaits it
        return self._owner._method(self._name)

    @property
    def remote(self) -> Any:
        return self._owner._method(self._name).remote


class AmbiguousMethod:
    """Refuses a call that may mean either the class's method or the handle's."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        name = self._name
        own = "handle.options(timeout=...)" if name == "options" else f"rayraft.Handle.{name}(handle)"
        raise BadCall(
            f"both your class and the handle have a {name}(), so this call did nothing. Write "
            f'rayraft.get_method(handle, "{name}")(...) for that of your class, or {own} for that of the handle'
        )

    remote = __call__

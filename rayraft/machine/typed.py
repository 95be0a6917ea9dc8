"""How type checkers see a replicated object: as the user's class, whose marked methods also have ``remote``.

Python has no intersection types, so a handle cannot be declared as both the user's class and a `Handle`. A class gets
the members of a handle by inheriting from `Replicated`, which is empty at run time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

Parameters = ParamSpec("Parameters")
Returned = TypeVar("Returned", covariant=True)
Instance = TypeVar("Instance")

if TYPE_CHECKING:
    from collections.abc import Callable

    from rayraft.client.handle import Handle
    from rayraft.client.results import Result

    class BoundCall(Protocol[Parameters, Returned]):
        """A command or query of a handle."""

        def __call__(self, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Returned: ...

        def remote(self, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result[Returned]: ...

    class MarkedMethod(Protocol[Parameters, Returned]):
        """A function decorated with ``@command`` or ``@query``. ``Parameters`` excludes ``self``."""

        __name__: str

        def __call__(self, instance: Any, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Returned: ...

        @overload
        def __get__(self, instance: None, owner: Any = None, /) -> Callable[Concatenate[Any, Parameters], Returned]: ...
        @overload
        def __get__(self, instance: object, owner: Any = None, /) -> BoundCall[Parameters, Returned]: ...
        def __get__(self, instance: Any, owner: Any = None, /) -> Any: ...

    class MarkDecorator(Protocol):
        """The decorator that ``command(...)`` and ``query(...)`` return."""

        def __call__(
            self, method: Callable[Concatenate[Any, Parameters], Returned], /
        ) -> MarkedMethod[Parameters, Returned]: ...

    class HandleMembers(Handle):
        """A `Handle` on which an unknown attribute is an error."""

        __getattr__: None  # type: ignore[assignment, misc]
        name: str  # writable, because the user's object may have its own

        def __init__(self) -> None: ...

else:
    HandleMembers = object


class Replicated(HandleMembers):
    """An optional base class that tells type checkers that your object's handle is also a `Handle`.

    With it, ``jobs.cluster``, ``jobs.options(...)``, ``jobs.batch()`` and ``with jobs:`` are typed. It adds nothing at
    run time.
    """

    __slots__ = ()

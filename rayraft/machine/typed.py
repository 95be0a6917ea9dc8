"""How type checkers see a replicated object: as the user's class, whose marked methods also have ``remote``.

The decorators lie below the client, so the type that ``remote`` returns is declared here, and the client's class
inherits it. `rayraft.ray.typed_handles` adds the members of a handle.
"""

from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, overload

Parameters = ParamSpec("Parameters")
Returned = TypeVar("Returned", covariant=True)
Value = TypeVar("Value", covariant=True, default=Any)


class ActorClass(Protocol):
    """A class that is decorated with ``@ray.remote``."""

    def remote(self, *args: Any, **kwargs: Any) -> Any: ...


if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from rayraft.util.parameters import Duration

    class Result(Generic[Value]):
        """The result of a call that may still be in flight. ``handle.method.remote(...)`` returns it immediately."""

        def done(self) -> bool:
            """Return True if the call has completed, so that `result` returns or raises immediately."""

        @property
        def failed(self) -> bool:
            """Whether the call has failed without a reply."""

        def result(self, timeout: Duration | None = None) -> Value:
            """Wait for the call to complete and return the method's return value, or raise its exception."""

        def __await__(self) -> Generator[Any, None, Value]:
            """Return or raise the same as `result`, without blocking the event loop."""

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


# The base of `KeyValue` and `Coordinator`, whose stored source imports this name.
HandleMembers = object


class Replicated:
    """An optional base class that tells type checkers that your object's handle is also a `Handle`.

    With it, ``jobs.cluster``, ``jobs.options(...)``, ``jobs.batch()`` and ``with jobs:`` are typed. It adds nothing at
    run time.
    """

    __slots__ = ()

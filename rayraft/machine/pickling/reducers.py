"""The reducers that all picklers of users' values share, so that a value is the same wherever it is copied.

Their pickles name only the value's own libraries and the standard one, so every version of rayraft loads them.
"""

import copyreg
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from operator import getitem, is_
from types import CellType, FunctionType
from typing import Any

from rayraft.errors import CommandFailed
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.pickling.by_value import SourcePickler, pickle_with_visitor
from rayraft.machine.pickling.fidelity.deferred import Deferred
from rayraft.machine.pickling.fidelity.subclasses import error_reducer, subclass_reducer
from rayraft.machine.pickling.fidelity.survey import is_subclass
from rayraft.machine.pickling.fidelity.tensors import reduce_optimizer, reduce_untyped_storage
from rayraft.machine.wire.requests import SHARED_REDUCER_RULES

type Reduce = Callable[[Any], Any]
_omitting_cause: ContextVar[frozenset[int]] = ContextVar("rayraft_omitting_cause", default=frozenset())  # errors' IDs


@cache_per_class
def value_reducer(cls: type) -> Reduce | None:
    """Return a reducer if plain pickle could change the instances of ``cls``."""
    if issubclass(cls, BaseException):
        return partial(_reduce_with_link, "__cause__", error_reducer(cls))
    if is_subclass(cls, "torch", "UntypedStorage"):
        return reduce_untyped_storage
    if is_subclass(cls, "torch.optim", "Optimizer"):
        return reduce_optimizer
    return subclass_reducer(cls)


def state_error_reducer(cls: type) -> Reduce:
    """Also keep ``__context__``. Other copies omit it: Python sets it unasked, and a reader may lack its class."""
    return partial(_reduce_with_link, "__context__", value_reducer(cls))


def reduce_value(obj: Any, in_older_log: Reduce | None = None) -> Any:
    """Apply the `value_reducer`. NotImplemented selects ordinary pickling.

    ``in_older_log`` replaces it in a command from before the picklers shared it, which must replay as it ran.
    """
    if (reducer := value_reducer(type(obj))) is None:
        return NotImplemented
    if in_older_log is not None and APPLY_CONTEXT.predates(SHARED_REDUCER_RULES):
        return in_older_log(obj)
    return reducer(obj)


class ClosurePickler(SourcePickler):
    """Lets closures share a variable after loading if they did before. cloudpickle gives each function its own."""

    @cached_property
    def shares_variables(self) -> bool:
        return not APPLY_CONTEXT.predates(SHARED_REDUCER_RULES)

    @cached_property
    def _new_cells(self) -> dict[int, tuple[CellType, CellType]]:
        """Each cell with the empty one that stands for it, by ID. The reference keeps the ID from being reused."""
        return {}

    def _function_getnewargs(self, function: FunctionType) -> tuple[Any, ...]:
        *others, closure = super()._function_getnewargs(function)
        if closure is None or not self.shares_variables:
            return *others, closure
        pairs = zip(function.__closure__ or (), closure, strict=True)
        return *others, tuple(self._new_cells.setdefault(id(old), (old, new))[1] for old, new in pairs)


@contextmanager
def omitting_cause(*errors: BaseException) -> Iterator[None]:
    """Pickle these errors without their causes within the context."""
    token = _omitting_cause.set(_omitting_cause.get().union(map(id, errors)))
    try:
        yield
    finally:
        _omitting_cause.reset(token)


def describe_error(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error!s}"
    except BaseException:  # the exception's own methods may raise anything
        return f"{type(error).__name__}: (message unavailable)"


def _reduce_with_link(link: str, reduce_alone: Reduce | None, error: BaseException) -> Any:
    """Reduce an error with the earlier one in its attribute ``link``."""
    reduced: Any = NotImplemented if reduce_alone is None else reduce_alone(error)
    earlier = getattr(error, link)
    if earlier is None or id(error) in _omitting_cause.get() or APPLY_CONTEXT.predates(SHARED_REDUCER_RULES):
        return reduced
    if reduced is NotImplemented:
        registered = copyreg.dispatch_table.get(type(error))
        reduced = error.__reduce_ex__(5) if registered is None else registered(error)
    if isinstance(reduced, str):  # the name of a global
        return reduced
    try:
        with omitting_cause(error, earlier):  # each link of a chain is tested once
            pickle_with_visitor(earlier, _reduced_or_none)
    except Exception:  # it often holds a connection, which must not cost the error itself
        earlier = CommandFailed(describe_error(earlier))
    # The earlier error may refer to this one, so it is set while the state is loaded.
    set_link: Any = Deferred(BaseException.__setattr__, error, link, earlier)
    if error.__suppress_context__ and error.__cause__ is None:  # after ``raise ... from None``
        set_link = set_link, Deferred(BaseException.__setattr__, error, "__suppress_context__", True)
    make, args, state, items, pairs, set_state = (*reduced, None, None, None, None)[:6]
    if state is None:
        return make, args, set_link, items, pairs, is_
    return make, args, Deferred(getitem, (set_link, state), 1), items, pairs, set_state


def _reduced_or_none(obj: Any) -> Any:
    return None if (reduced := reduce_value(obj)) is NotImplemented else reduced

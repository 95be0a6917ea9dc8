"""Choose how each object in a state is pickled."""

import gc
import io
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from operator import getitem
from types import FunctionType, MappingProxyType, MethodType
from typing import Any

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.by_value import SourcePickler
from rayraft.machine.pickling.fidelity.arrays import ArrayReducer
from rayraft.machine.pickling.fidelity.constants import compared_constants, constants_in_use, constants_of, is_sentinel
from rayraft.machine.pickling.fidelity.identity import reduce_constant, reduce_method, reduce_owner, reduce_sentinel
from rayraft.machine.pickling.fidelity.losses import HELD_LOCK, MEMORY_VIEW, Losses, constant_identity
from rayraft.machine.pickling.fidelity.subclasses import (
    PICKLING_HOOKS,
    builtin_base,
    overrides,
    reduce_defaultdict,
    subclass_reducer,
)
from rayraft.machine.pickling.fidelity.survey import Survey, Traversal, is_pandas_class, is_subclass
from rayraft.machine.pickling.fidelity.tensors import TensorReducer
from rayraft.machine.pickling.fidelity.weak import is_weak_class, reduce_weak
from rayraft.machine.pickling.locks import is_held, is_lock_class, reduce_lock, replacement_for, saves_locks
from rayraft.machine.pickling.reducers import ClosurePickler, state_error_reducer, value_reducer
from rayraft.machine.wire.requests import IDENTITY_RULES, SHARED_CLOSURE_RULES, SHARED_REDUCER_RULES

Reduce = Callable[[Any], Any]
_DICT_VIEWS = {
    id(type(method(cls()))): method for cls in (dict, OrderedDict) for method in (cls.keys, cls.values, cls.items)
}


def state_reducer(owners: Sequence[Any], traverse: Traversal, losses: Losses) -> Reduce:
    """Return the `reducer_override` for one pickle. References to any of ``owners`` load as the first."""
    reducers: dict[int, Reduce | None] = {}  # by class ID, because a metaclass can make a class unhashable
    choose = None  # created on demand, because an atomic command often pickles only plain values

    def reduce(obj: Any) -> Any:
        nonlocal choose
        try:
            reducer = reducers[id(type(obj))]
        except KeyError:
            losses.classes.append(type(obj))
            choose = choose or _reducer_chooser(owners, traverse, losses)
            reducer = reducers[id(type(obj))] = choose(type(obj))
        return NotImplemented if reducer is None else reducer(obj)

    return reduce


def has_state_reducer(kind: type, owner: Any) -> bool:
    """Return whether `state_reducer` may treat an instance of ``kind`` differently than pickle does."""
    choose = _reducer_chooser([owner], lambda visit: bool, Losses())  # choosing traverses nothing
    return choose(kind) is not None


def code_reducer() -> Reduce:
    """Return cloudpickle's reducer for the classes and functions of one pickle."""
    pickler = ClosurePickler(io.BytesIO())
    pickler.shares_variables = not APPLY_CONTEXT.predates(SHARED_CLOSURE_RULES)
    return pickler.reducer_override


def _reducer_chooser(owners: Sequence[Any], traverse: Traversal, losses: Losses) -> Callable[[type], Reduce | None]:
    reduce_code = code_reducer()
    survey = Survey(traverse, losses.add)
    arrays = ArrayReducer(survey)
    tensors = TensorReducer(survey, arrays, losses.add)
    cls: type = type(owners[0]) if owners else object
    has_locks = bool(owners) and saves_locks(cls)
    constants = constants_of(cls)
    names = {id(value): name for name, value in reversed(constants.items())}
    owner_ids = set(map(id, owners))
    kinds_with_identity = {id(type(each)) for each in (*owners, *constants.values())}
    is_older = APPLY_CONTEXT.predates(IDENTITY_RULES)
    compared = {} if is_older else compared_constants(cls)
    compared_names = {id(value): name for name, value in compared.items()}
    compared_kinds = {id(type(each)) for each in compared.values()}

    def reduce_identity(obj: Any) -> Any:
        if id(obj) in owner_ids:
            return reduce_owner(obj) if obj is owners[0] else (getitem, ((owners[0],), 0))
        name = compared_names.pop(id(obj), None)  # only once, because it may refer to itself
        if name is not None and (reduced := reduce_constant(cls, name, obj)):
            return reduced
        if (name := names.get(id(obj))) is not None:
            if is_sentinel(obj):
                return reduce_sentinel(name, obj)
            if id(obj) in constants_in_use(cls):
                losses.add(obj, constant_identity(name.lstrip(":")))
        return NotImplemented

    def reduce_memoryview(view: memoryview) -> Any:
        losses.add(view, MEMORY_VIEW)
        return NotImplemented

    def reduce_as_free(lock: Any) -> Any:
        if is_held(lock):
            losses.add(lock, HELD_LOCK)
        return reduce_lock(lock)

    def reduce_waitable(obj: Any) -> Any:
        if not overrides(kind := type(obj), *PICKLING_HOOKS):
            losses.add_warning(obj, f"holds an instance of {kind.__name__}. {replacement_for(kind)}")
        return reduce_lock(obj) or reduce_identity(obj)

    def choose(kind: type) -> Reduce | None:
        if kind is FunctionType or issubclass(kind, type):
            return reduce_code
        if has_locks and is_lock_class(kind):
            return reduce_as_free
        if has_locks and replacement_for(kind):
            return reduce_waitable
        if id(kind) in kinds_with_identity:
            return reduce_identity
        if is_weak_class(kind) and not is_older:
            return reduce_weak
        if kind is MethodType:
            return lambda method: reduce_method(method) if id(method.__self__) in owner_ids else NotImplemented
        if id(kind) in _DICT_VIEWS or kind is MappingProxyType:
            return _reduce_dict_view
        if kind is defaultdict:
            return reduce_defaultdict
        if kind is memoryview:
            return reduce_memoryview
        if APPLY_CONTEXT.predates(SHARED_REDUCER_RULES) and builtin_base(kind):
            return subclass_reducer(kind, losses.add)
        if issubclass(kind, BaseException):
            return state_error_reducer(kind)
        if is_subclass(kind, "numpy", "ndarray"):
            return arrays.reduce
        if is_subclass(kind, "torch", "Tensor"):
            return tensors.reduce
        if is_subclass(kind, "torch", "TypedStorage"):
            return tensors.reduce_storage
        default = reduce_identity if id(kind) in compared_kinds and kind not in SourcePickler.dispatch_table else None
        return arrays.reduce_pandas if is_pandas_class(kind) else value_reducer(kind) or default

    return choose


def _reduce_dict_view(view: Any) -> Any:
    [mapping] = gc.get_referents(view)
    return _DICT_VIEWS.get(id(type(view)), MappingProxyType), (mapping,)

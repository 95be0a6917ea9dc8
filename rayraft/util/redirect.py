"""Change what a function does, without replacing the function object.

Rebinding a module's attribute would miss every reference that exists already: a name from ``from time import time``, a
default argument, or a default factory that Pydantic keeps in native code. It would also change how the function is
pickled and hashed, and a Python function would bind as a method where a built-in one does not.

CPython has no API for this, so built-in functions are changed through `ctypes`, after a check of their layout. They are
found by their owner, not through its attributes, which a test may have replaced with fakes.

Each redirect lasts until the `ExitStack` that it is given closes.
"""

import ctypes
import gc
import inspect
import operator
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, partial
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

Function = Callable[..., Any]
Wrapper = Callable[[Function], Function]  # given the original behavior, returns the new one

NULL = object()  # stands for a null pointer
_METH_VARARGS_AND_KEYWORDS = 0x1 | 0x2
_IMMUTABLE_TYPE_FLAG = 1 << 8  # a class that is written in Python never has it


class _MethodDef(ctypes.Structure):
    """CPython's ``PyMethodDef``."""

    _fields_ = (
        ("name", ctypes.c_void_p),
        ("function", ctypes.c_void_p),
        ("flags", ctypes.c_int),
        ("doc", ctypes.c_void_p),
    )


# The fields of CPython's ``PyCFunctionObject`` after the header: m_ml, m_self, m_module, m_weakreflist and vectorcall.
_BuiltinFields = ctypes.c_size_t * 5


def redirect_builtin(owner: object, name: str, wrap: Wrapper, undo: ExitStack) -> None:
    """Make a built-in function of a module or an instance behave like ``wrap(original)``."""
    for function in builtins_of(owner):
        if function.__name__ == name:
            _redirect_builtin(function, wrap, undo)


def redirect_class_method(cls: type, name: str, wrap: Callable[[type, Function], Function], undo: ExitStack) -> None:
    """Redirect a class method of a built-in class. ``wrap`` also gets the class that the method is bound to."""
    descriptor = vars(cls)[name]

    def redirected(method: Any) -> Any:
        replacement = wrap(method.__self__, partial(descriptor, method.__self__))
        _redirect_builtin(method, lambda _: replacement, undo)
        return method

    @cache
    def bind(owner: type) -> Any:
        return redirected(descriptor.__get__(None, owner))

    class Descriptor:
        def __get__(self, instance: object, owner: type) -> Any:
            return bind(owner)

    for method in _bound_builtins(*_with_subclasses(cls)):  # each lookup has created another object
        if method.__name__ == name:
            redirected(method)
    add_method(cls, name, Descriptor())
    undo.callback(add_method, cls, name, descriptor)


@cache  # a function that is redirected is no longer bound to its owner
def builtins_of(owner: object) -> list[BuiltinFunctionType]:
    """Return the real built-in functions of a module or an instance."""
    return _bound_builtins(owner)


def builtin_subclass(base: type, name: str) -> type:
    """Return the real built-in class with this name that derives directly from ``base``."""
    classes: list[type] = type.__subclasses__(base)
    return next(cls for cls in classes if cls.__flags__ & _IMMUTABLE_TYPE_FLAG and cls.__name__ == name)


def add_method(cls: type, name: str, method: object) -> None:
    """Set an attribute of a built-in class."""
    [attributes] = gc.get_referents(vars(cls))  # the dict behind the read-only view
    attributes[name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))


def keep_alive[T](value: T) -> T:
    """Never free a value, not even while the interpreter shuts down, because built-in objects point into it."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    return value


def replace_reference(address: int, value: object) -> None:
    """Assign an object, or `NULL`, to a field of a built-in object that owns its reference."""
    field = ctypes.c_void_p.from_address(address)
    old = field.value
    if value is not NULL:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    field.value = None if value is NULL else id(value)
    ctypes.pythonapi.Py_DecRef(ctypes.c_void_p(old))  # it accepts a null pointer


def _bound_builtins(*owners: object) -> list[BuiltinFunctionType]:
    """Return the existing built-in functions that are bound to any of these objects."""
    referrers = gc.get_referrers(*owners, sys.modules)
    is_heap_frozen = not any(each is vars(sys) for each in referrers)
    if is_heap_frozen:  # `gc.freeze` hides objects from the search
        gc.unfreeze()
        referrers = gc.get_referrers(*owners)
        gc.freeze()
    owner_ids = set(map(id, owners))
    return [each for each in referrers if type(each) is BuiltinFunctionType and id(each.__self__) in owner_ids]


def _with_subclasses(cls: type) -> Iterator[type]:
    yield cls
    subclass: type
    for subclass in type.__subclasses__(cls):
        yield from _with_subclasses(subclass)


def _redirect_builtin(function: BuiltinFunctionType, wrap: Wrapper, undo: ExitStack) -> None:
    """Turn the function into ``PyObject_Call(target, args, kwargs)``, with the target in the place of its ``self``."""
    owner = function.__self__
    fields = _BuiltinFields.from_address(id(function) + object.__basicsize__)
    expected_size = object.__basicsize__ + ctypes.sizeof(_BuiltinFields)
    if BuiltinFunctionType.__basicsize__ != expected_size or fields[1] != id(owner):
        raise RuntimeError(f"rayraft needs CPython 3.14 or 3.15, but this is {sys.version}")
    old = _MethodDef.from_address(fields[0])
    new_function = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.py_object, ctypes.py_object)
    copy_of = new_function(("PyCFunction_NewEx", ctypes.pythonapi))
    original = copy_of(fields[0], owner, function.__module__)
    target = _stand_in(owner, wrap(original))
    call_object = ctypes.cast(ctypes.pythonapi.PyObject_Call, ctypes.c_void_p)
    new = _MethodDef(old.name, call_object, _METH_VARARGS_AND_KEYWORDS, old.doc)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(target))  # the function owns a reference to its ``self``
    undo.callback(_restore_builtin, function, fields[:], new)
    # One assignment, so that no other thread sees a part of it. This calling convention has no vectorcall.
    fields[:] = [ctypes.addressof(new), id(target), fields[2], fields[3], 0]


def _restore_builtin(function: BuiltinFunctionType, old: list[int], new: _MethodDef) -> None:
    """Undo a redirect. The function points to ``new``, which must stay alive until then."""
    target = function.__self__
    fields = _BuiltinFields.from_address(id(function) + object.__basicsize__)
    fields[:] = [old[0], old[1], fields[2], fields[3], old[4]]
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(target))


def _stand_in(owner: Any, replacement: Function) -> object:
    """Return a callable ``self`` with which a built-in function keeps its qualified name, and pickles as before."""
    attributes: dict[str, Any] = {"__call__": staticmethod(replacement)}
    if isinstance(owner, ModuleType):
        return type("module", (ModuleType,), attributes)(owner.__name__)
    attributes["__reduce__"] = lambda self: (operator.getitem, ((owner,), 0))
    named = owner if isinstance(owner, type) else type(owner)
    return type(named.__qualname__, (), attributes)()


def redirect_python_function(function: Any, wrap: Wrapper, undo: ExitStack) -> None:
    """Give a function of the standard library code that passes all arguments on. Leave a test's fake alone."""
    if type(function) is not FunctionType or function.__globals__.get("__name__") not in sys.stdlib_module_names:
        return
    cell = None

    def forward(*args: Any, _replacement: Function, **kwargs: Any) -> Any:
        return _replacement(*args, **kwargs)

    def forward_with_closure(*args: Any, _replacement: Function, **kwargs: Any) -> Any:
        nonlocal cell  # a function that calls super() has one cell, and its new code must declare one too
        return _replacement(*args, **kwargs)

    code, closure = function.__code__, function.__closure__
    original = FunctionType(code, function.__globals__, function.__name__, function.__defaults__, closure)
    original.__kwdefaults__ = function.__kwdefaults__
    undo.callback(delattr, function, "__signature__")
    undo.callback(setattr, function, "__kwdefaults__", function.__kwdefaults__)
    undo.callback(setattr, function, "__code__", code)
    function.__signature__ = inspect.signature(function)  # type: ignore[attr-defined]
    function.__kwdefaults__ = {**(function.__kwdefaults__ or {}), "_replacement": wrap(original)}
    function.__code__ = (forward_with_closure if closure else forward).__code__

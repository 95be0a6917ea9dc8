"""Change what a function does, without replacing the function object.

Rebinding a module's attribute would miss every reference that exists already: a name from ``from time import time``, a
default argument, or a default factory that Pydantic keeps in native code. It would also change how the function is
pickled and hashed, and a Python function would bind as a method where a built-in one does not.

CPython has no API for this, so built-in functions are changed through `ctypes`, after a check of their layout.
"""

import ctypes
import gc
import inspect
import operator
import sys
from collections.abc import Callable, Iterator
from functools import cache
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

Function = Callable[..., Any]
Wrapper = Callable[[Function], Function]  # given the original behavior, returns the new one

NULL = object()  # stands for a null pointer
_METH_VARARGS_AND_KEYWORDS = 0x1 | 0x2
_kept_alive: list[object] = []  # what the changed functions point to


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


def redirect(function: Any, wrap: Wrapper) -> None:
    """Make ``function`` behave like ``wrap(original)`` for the rest of the process's life."""
    if isinstance(function, BuiltinFunctionType):
        _redirect_builtin(function, wrap)
    else:
        _redirect_python_function(function, wrap)


def redirect_class_method(cls: type, name: str, wrap: Callable[[type, Function], Function]) -> None:
    """Like `redirect`, for a class method of a built-in class. ``wrap`` also gets the class that it is bound to."""
    descriptor = vars(cls)[name]

    def redirected(method: Any) -> Any:
        owner = method.__self__
        _redirect_builtin(method, lambda original: wrap(owner, original))
        return method

    @cache
    def bind(owner: type) -> Any:
        return redirected(descriptor.__get__(None, owner))

    class Descriptor:
        def __get__(self, instance: object, owner: type) -> Any:
            return bind(owner)

    earlier = [method for method in _bound_builtins(cls) if method.__name__ == name]
    _kept_alive.append(descriptor)
    add_method(cls, name, Descriptor())
    for method in earlier:  # each lookup has created another object
        redirected(method)


def add_method(cls: type, name: str, method: object) -> None:
    """Set an attribute of a built-in class."""
    [attributes] = gc.get_referents(vars(cls))  # the dict behind the read-only view
    attributes[name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))


def replace_reference(address: int, value: object) -> None:
    """Assign an object, or `NULL`, to a field of a built-in object that owns its reference."""
    field = ctypes.c_void_p.from_address(address)
    old = field.value
    if value is not NULL:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    field.value = None if value is NULL else id(value)
    ctypes.pythonapi.Py_DecRef(ctypes.c_void_p(old))  # it accepts a null pointer


def _bound_builtins(cls: type) -> list[BuiltinFunctionType]:
    """Return the existing built-in methods that are bound to a class or to a subclass of it."""
    classes = [*_with_subclasses(cls)]
    referrers = gc.get_referrers(*classes)
    module_attributes = vars(sys.modules[cls.__module__])
    is_heap_frozen = not any(each is module_attributes for each in referrers)
    if is_heap_frozen:  # `gc.freeze` hides objects from the search
        gc.unfreeze()
        referrers = gc.get_referrers(*classes)
        gc.freeze()
    return [each for each in referrers if type(each) is BuiltinFunctionType and each.__self__ in classes]


def _with_subclasses(cls: type) -> Iterator[type]:
    yield cls
    subclass: type
    for subclass in type.__subclasses__(cls):
        yield from _with_subclasses(subclass)


def _redirect_builtin(function: BuiltinFunctionType, wrap: Wrapper) -> None:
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
    _kept_alive.append(new)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(target))  # the function owns a reference to its ``self``
    # One assignment, so that no other thread sees a part of it. This calling convention has no vectorcall.
    fields[:] = [ctypes.addressof(new), id(target), fields[2], fields[3], 0]


def _stand_in(owner: Any, replacement: Function) -> object:
    """Return a callable ``self`` with which a built-in function keeps its qualified name, and pickles as before."""
    attributes: dict[str, Any] = {"__call__": staticmethod(replacement)}
    if isinstance(owner, ModuleType):
        return type("module", (ModuleType,), attributes)(owner.__name__)
    attributes["__reduce__"] = lambda self: (operator.getitem, ((owner,), 0))
    named = owner if isinstance(owner, type) else type(owner)
    return type(named.__qualname__, (), attributes)()


def _redirect_python_function(function: FunctionType, wrap: Wrapper) -> None:
    """Replace the function's code with code that passes all arguments on."""
    cell = None

    def forward(*args: Any, _replacement: Function, **kwargs: Any) -> Any:
        return _replacement(*args, **kwargs)

    def forward_with_closure(*args: Any, _replacement: Function, **kwargs: Any) -> Any:
        nonlocal cell  # a function that calls super() has one cell, and its new code must declare one too
        return _replacement(*args, **kwargs)

    code, closure = function.__code__, function.__closure__
    original = FunctionType(code, function.__globals__, function.__name__, function.__defaults__, closure)
    original.__kwdefaults__ = function.__kwdefaults__
    function.__signature__ = inspect.signature(function)  # type: ignore[attr-defined]
    function.__kwdefaults__ = {**(function.__kwdefaults__ or {}), "_replacement": wrap(original)}
    function.__code__ = (forward_with_closure if closure else forward).__code__

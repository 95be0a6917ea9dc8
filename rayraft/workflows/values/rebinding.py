"""Combines the stored arguments of a run with this process's version of its workflow function."""

import inspect
import io
import pickle
import pkgutil
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, reduce
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, NoReturn

from rayraft.errors import BadCall
from rayraft.machine.code.former_names import classes_by_former_name
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.hashing.content import content_of
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, ValuePickler
from rayraft.machine.pickling.unpickling import Skeleton
from rayraft.workflows.steps import StepFunction
from rayraft.workflows.values.call_identity import call_hash
from rayraft.workflows.values.classes import Classes, _CodeUnpickler, external
from rayraft.workflows.values.code import Call, pack_code


class Rebound(NamedTuple):
    call: Call
    classes: Classes  # the stored classes that have no current version
    moved_classes: list[str]  # the stored names of the classes that now have another name
    stale_functions: list[str]  # the functions in the arguments that have no current version


class CurrentFunction:
    """A workflow function as this process defines it, without the ``self`` or the partial arguments of any run."""

    def __init__(self, function: Callable[..., Any], *, any_script: bool) -> None:
        """With ``any_script``, a script's function is identified by its name alone."""
        self._function, self._any_script = _definition(function), any_script
        self.name: str = self._function.__qualname__
        if self.name.endswith("<lambda>"):
            raise BadCall("a lambda has no name by which to find its runs: start() each of them with the new code")
        try:
            self._classes = pack_code((self._function, (), {})).classes
        except Exception as error:
            raise BadCall(
                f"cannot send {self.name} to Ray's workers: {error}. Create objects that cannot be pickled in a step"
            ) from error
        self._marker = self.name.removesuffix(".__call__").rpartition(".")[2].encode()

    def rebind(self, code: bytes) -> Rebound | None:
        """Return a stored call with this function, or None if it calls another. Raise if that cannot be decided."""
        if self._marker not in code:  # loading would import the modules of unrelated workflows
            return None
        classes = Classes()
        unpickler = _CurrentClassUnpickler(classes, code, self._find_class)
        stored, args, kwargs = unpickler.load()
        if not self._replaces(_definition(stored)):
            return None
        functions = PassedFunctions((self._bind_like(stored), args, kwargs), self._function)
        return Rebound(functions.updated(), classes, unpickler.moved_classes, functions.stale)

    def _replaces(self, stored: Any) -> bool:
        if stored is self._function or _imported(stored.__module__, stored.__qualname__) is self._function:
            return stored.__module__ != MAIN_MODULE or self._is_same_script(stored)
        if stored.__qualname__ != self.name:
            return False
        if stored.__module__ != self._function.__module__ or stored.__module__ == MAIN_MODULE:
            return MAIN_MODULE in (stored.__module__, self._function.__module__) and self._is_same_script(stored)
        return self._has_same_closure(stored)

    def _is_same_script(self, stored: Any) -> bool:
        """Every script is ``__main__``, so compare files. A script may also import what it used to define."""
        files = {_file_stem(self._function)}
        if stored.__module__ == MAIN_MODULE and _imported(MAIN_MODULE, stored.__qualname__) is self._function:
            files.add(Path(getattr(sys.modules[MAIN_MODULE], "__file__", "")).stem)
        if not self._any_script and _file_stem(stored) not in files:
            raise BadCall(
                f"its {self.name} comes from {_file_stem(stored) or 'an interactive session'!r}, and may be another "
                "function. If it is the same one, pass a prefix that selects its runs"
            )
        return self._has_same_closure(stored)

    def _has_same_closure(self, stored: Any) -> bool:
        """Tell apart the functions that one factory or decorator returns, which all have the same name."""
        if "<locals>" not in self.name:
            return True
        current = dict(_closure(self._function))
        for name, value in _closure(stored):
            if name in current and _identity(value) != _identity(current[name]):
                raise BadCall(f"its {self.name} captures another value of {name!r}. Use start() to replace it")
        return True

    def _bind_like(self, stored: Any) -> Any:
        if isinstance(stored, partial):
            return partial(self._bind_like(stored.func), *stored.args, **stored.keywords)
        owner = (
            stored.owner if isinstance(stored, StepFunction) else stored.__self__ if inspect.ismethod(stored) else None
        )
        if owner is not None:
            return self._function.__get__(owner)
        return self._function if hasattr(stored, "__qualname__") else stored  # an instance has its current class

    def _find_class(self, module: str, qualname: str, ordinal: int) -> Any:
        found = self._classes.find(module, qualname, ordinal) or classes_by_former_name.get((module, qualname))
        if found is not None or ordinal:
            return found
        found = _imported(module, qualname)
        if not isinstance(found, type) and MAIN_MODULE in (module, self._function.__module__):
            namespace = getattr(inspect.unwrap(self._function), "__globals__", {})
            if module == MAIN_MODULE or module.rpartition(".")[2] == _file_stem(self._function):
                found = namespace.get(qualname)
        return found if isinstance(found, type) else None


class PassedFunctions(ValuePickler):
    """Finds the functions in a value, wherever they are nested. A step keeps its options, which may be the caller's."""

    def __init__(self, value: Any, workflow: Any = None) -> None:
        self._stream = io.BytesIO()
        super().__init__(self._stream, PICKLE_PROTOCOL)
        self._value, self._workflow = value, workflow
        self._definitions: list[Any] = []
        self.replaced: list[str] = []
        self.stale: list[str] = []  # those without a current version
        self.dump(value)

    def persistent_id(self, obj: Any) -> int | None:
        if obj is not self._workflow and not issubclass(type(obj), (FunctionType, type, ModuleType)):
            return None
        if obj is not self._workflow and type(obj) is FunctionType and (current := _current_version(obj)) is not obj:
            (self.stale if current is None else self.replaced).append(obj.__qualname__)
            obj = current or obj
        self._definitions.append(obj)
        return len(self._definitions) - 1

    def updated(self) -> Any:
        """Return the value with the current version of each function that has one."""
        definitions = self._definitions

        class DefinitionUnpickler(pickle.Unpickler):
            def persistent_load(self, pid: int) -> Any:
                return definitions[pid]

        return DefinitionUnpickler(io.BytesIO(self._stream.getvalue())).load() if self.replaced else self._value


def _current_version(stored: FunctionType) -> Any:
    """Return this process's version of a function, or None. Its decorators' wrappers all have the same name."""

    def layer(function: FunctionType) -> Any:
        captured = _own_closure(function) if hasattr(function, "__wrapped__") else ()
        return function.__code__.co_name, [(name, _identity(value)) for name, value in captured]

    def matches(function: Any) -> bool:
        return function is stored or (type(function) is FunctionType and layer(function) == layer(stored))

    found = inspect.unwrap(_imported(stored.__module__, stored.__qualname__), stop=matches)
    return found if matches(found) else None


def _definition(function: Any) -> Any:
    """Return the function that defines what a callable does."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, StepFunction) and function.owner is not None:
        return inspect.getattr_static(function.owner, vars(function)["__name__"], function)
    if inspect.ismethod(function):
        return function.__func__
    return function if hasattr(function, "__qualname__") else type(function).__call__


def _imported(module: str, qualname: str) -> Any:
    """Return what a name refers to in the modules that this process has imported, or None."""
    with suppress(KeyError, AttributeError):
        found = reduce(getattr, qualname.split("."), sys.modules[module])
        return found.__func__ if inspect.ismethod(found) else found
    return None


def _file_stem(function: Any) -> str:
    if function.__module__ != MAIN_MODULE:
        return str(function.__module__).rpartition(".")[2]
    path = Path(getattr(inspect.unwrap(function), "__globals__", {}).get("__file__", ""))
    return path.parent.name if path.stem == MAIN_MODULE else path.stem


def _closure(function: Any) -> Iterator[tuple[str, Any]]:
    return _own_closure(inspect.unwrap(function))


def _own_closure(function: Any) -> Iterator[tuple[str, Any]]:
    if type(function) is FunctionType:
        values = map(cloudpickle_private.get_cell_contents, function.__closure__ or ())
        yield from zip(function.__code__.co_freevars, values, strict=True)


def _identity(value: Any) -> Any:
    """Return the name of a piece of code, or the hash of any other value."""
    if isinstance(value, ModuleType):
        return value.__name__
    return getattr(value, "__qualname__", None) or call_hash("", (value,), {}, convert=content_of).hash


class _Missing:
    """A name that cannot be imported any more. Only the old function, which is discarded, may refer to it."""

    def __init__(self, module: str, qualname: str, error: Exception) -> None:
        self.__module__, self.__qualname__, self._error = module, qualname, error

    def __call__(self, *args: Any) -> NoReturn:
        raise self._error

    def __reduce__(self) -> NoReturn:
        raise self._error


def _import_or_missing(load: Callable[[str], Any], name: str) -> Any:
    try:
        return load(name)
    except (ImportError, AttributeError) as error:
        module, _, qualname = name.partition(":")
        return _Missing(module, qualname, error)


class _CurrentClassUnpickler(_CodeUnpickler):
    """Loads stored code with this process's version of each class that has one."""

    def __init__(self, classes: Classes, data: bytes, find: Callable[[str, str, int], Any]) -> None:
        super().__init__(classes, data, external)
        self._find_current = find
        self.moved_classes: list[str] = []

    def find_class(self, module: str, name: str) -> Any:
        try:
            found = super().find_class(module, name)
        except (ImportError, AttributeError) as error:
            found = classes_by_former_name.get((module, name)) or _Missing(module, name, error)
            if isinstance(found, type):
                self.moved_classes.append(f"{module}.{name}")
        imports = found is cloudpickle_private.subimport or found is pkgutil.resolve_name
        return partial(_import_or_missing, found) if imports else found

    def _find_or_create(self, skeleton: Skeleton) -> Any:
        name = skeleton.name
        extra = skeleton.extra or {"qualname": name[1], "ordinal": 0}
        current = self._find_current(name[0], extra["qualname"], extra["ordinal"])
        if current is None:
            return super()._find_or_create(skeleton)
        if (current.__module__, current.__name__) != name:
            self.moved_classes.append(".".join(name))
        return current

"""List the variables outside an object that its commands can reach: globals, closures and other classes' attributes.

The *hidden* ones have no name of their own: default arguments, and what descriptors, context variables, and cached
and generic functions hold.
Names in the code only say where to look. Whether a variable has changed is observed
(`rayraft.machine.code.global_state`).
"""

import dis
import gc
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, MutableMapping, MutableSequence
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from functools import partial, singledispatch, singledispatchmethod
from itertools import islice
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from rayraft.errors import BadConfiguration
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.decorators import marked_methods, private_methods
from rayraft.machine.code.function_caches import CacheWatch, can_watch
from rayraft.machine.code.functions import (
    functions_for_attribute,
    nested_code_objects,
    parameter_defaults,
    read_global,
    underlying_functions,
)
from rayraft.machine.code.modules import MAIN_MODULE, Overlay, is_user_module, modules_of_from_import
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.wire.requests import HIDDEN_VARIABLE_RULES

type VariableKey = tuple[str, str]  # (scope, name); snapshots store these
UNBOUND: Any = object()
CODE_TYPES = (type, FunctionType, ModuleType)
MAX_SEARCHED_ITEMS = 1_000  # of a container, which may be a table of functions
_LOOKUPS_BY_STRING = frozenset({"getattr", "attrgetter", "methodcaller", "vars"})
_ALL_ATTRIBUTES = "__dict__"
_CONTAINERS = MutableMapping, MutableSequence, set
_GENERIC_CODE = singledispatch(len).__code__  # type: ignore[attr-defined]
# The cell in which the constructor of a dataclass keeps a default factory. The group is its name before Python 3.12.
_DATACLASS_DEFAULT = re.compile(r"^__dataclass(_dflt_\w+)__$")


class _Default(NamedTuple):
    """The default of a parameter."""

    function: Any
    name: str

    def read(self) -> Any:
        return dict(parameter_defaults(self.function))[self.name]

    def write(self, value: Any) -> None:
        defaults = dict(parameter_defaults(self.function)) | {self.name: value}
        positional = [*defaults.values()][: len(self.function.__defaults__ or ())]
        self.function.__defaults__ = (*reversed(positional),)
        self.function.__kwdefaults__ = dict(islice(defaults.items(), len(positional), None))


class _Registry(NamedTuple):
    """The implementations that have been added to a `functools.singledispatch` function since its import."""

    function: Any
    first: dict[type, Any]

    def read(self) -> dict[type, Any]:
        return {cls: each for cls, each in self.function.registry.items() if each is not self.first.get(cls)}

    def write(self, added: dict[type, Any]) -> None:
        (registry,) = gc.get_referents(self.function.registry)  # no public method removes an implementation
        registry.clear()
        for cls, implementation in (self.first | added).items():
            self.function.register(cls, implementation)


class Variable(NamedTuple):
    holder: Any  # a namespace, class, function, cell, instance or context variable, or what has `read` and `write`
    name: str
    is_hidden: bool = False

    @property
    def identity(self) -> tuple[int, str]:
        """What tells this variable from the others in the process."""
        if type(self.holder) in (_Default, _Registry):
            return id(self.holder.function), f"{self.name}="
        return id(self.holder), self.name

    @property
    def applies(self) -> bool:
        """Whether the running entry, if any, takes this variable into account."""
        return not (self.is_hidden and APPLY_CONTEXT.predates(HIDDEN_VARIABLE_RULES))

    def read(self) -> Any:
        if type(self.holder) in (_Default, _Registry, CacheWatch):
            return self.holder.read()
        if type(self.holder) is ContextVar:
            with suppress(LookupError):
                return self.holder.get()
            return UNBOUND
        if type(self.holder) is CellType:
            with suppress(ValueError):
                return self.holder.cell_contents
            return UNBOUND
        if type(self.holder) is dict and not self.is_attributes:
            return read_global(self.holder, self.name, UNBOUND)
        namespace = self.holder if type(self.holder) is dict else vars(self.holder)
        return namespace if self.is_attributes else namespace.get(self.name, UNBOUND)

    def write(self, value: Any) -> None:
        if type(self.holder) in (_Default, _Registry, CacheWatch):
            self.holder.write(value)
        elif type(self.holder) is ContextVar:
            self.holder.set(value)
        elif type(self.holder) is CellType:
            self.holder.cell_contents = value
        elif type(self.holder) is dict:
            self.holder[self.name] = value
        elif self.is_attributes:
            vars(self.holder).update(value)
        else:
            setattr(self.holder, self.name, value)

    def unbind(self) -> None:
        if type(self.holder) is dict:
            del self.holder[self.name]

    @property
    def is_cache(self) -> bool:
        return type(self.holder) is CacheWatch

    @property
    def is_view(self) -> bool:
        """Whether each `read` builds a new container."""
        return type(self.holder) in (_Registry, CacheWatch)

    @property
    def is_attributes(self) -> bool:
        """Whether this stands for all attributes of an instance, which others may refer to and so must stay."""
        return self.name == _ALL_ATTRIBUTES


def variables_of(cls: type, overlay: Overlay | None) -> dict[VariableKey, Variable]:
    """Return the variables in the user's code that anything but the queries of ``cls`` can reach.

    Those of the queries count if they name the same container, as after ``from store import orders``.
    """
    search = _Search(cls, overlay, includes_queries=False)
    if private := private_methods(cls):  # one that no command or query uses is there for callers
        search.mentioned |= private.keys() - names_used_by(cls, overlay, *marked_methods(cls))
    variables = search.run_with_hidden()
    values = (variable.read() for variable in variables.values())
    containers = {id(value) for value in values if issubclass(type(value), _CONTAINERS)}
    if containers:
        with_queries = _Search(cls, overlay, includes_queries=True).run()
        aliases = {key: each for key, each in with_queries.items() if id(each.read()) in containers}
        variables |= {key: each for key, each in aliases.items() if key not in variables and not each.is_attributes}
    return variables


def names_used_by(cls: type, overlay: Overlay | None, *methods: str) -> set[str]:
    """Return the globals and attributes that methods name, themselves or in the code that they use."""
    search = _Search(cls, overlay, includes_queries=True)
    search.mentioned = {*methods}
    search.run()
    return search.mentioned


def inputs_of(watch: CacheWatch, cls: type, overlay: Overlay | None) -> tuple[set[tuple[int, str]], set[str]]:
    """Return the identities of the variables that a cached function can reach, and the names that its code uses."""
    search = _Search(cls, overlay, includes_queries=False)
    search.mentioned = set()
    search._follow(watch.function, "")
    return {each.identity for each in search.run_with_hidden().values()}, search.mentioned


def one_per_attribute(variables: Iterable[Variable]) -> Iterator[Variable]:
    for variable in variables:
        if variable.is_attributes:
            attributes = variable.read()
            yield from (Variable(attributes, name, variable.is_hidden) for name in attributes)
        else:
            yield variable


def check_iterator(cls: type, name: str, value: Any) -> None:
    """Raise BadConfiguration if a variable that cannot be saved is an iterator, because every use changes it."""
    kind = type(value)
    is_standard = kind.__module__ in ("builtins", "itertools")  # unlike a file or a cursor
    if is_standard and issubclass(kind, Iterator):
        raise BadConfiguration(
            f"{cls.__name__} uses {name}, a {kind.__name__} that cannot be saved, so it would start over after a "
            "restart. Keep its position in an attribute instead, such as a number that __init__ sets and a command "
            "increases"
        )


class _Search:
    def __init__(self, cls: type, overlay: Overlay | None, *, includes_queries: bool) -> None:
        self.variables: dict[VariableKey, Variable] = {}
        self._cls = cls
        self._overlay = overlay
        self._includes_queries = includes_queries
        self._seen = {id(base): base for base in cls.__mro__}  # `ClassState` has their attributes
        self._modules: list[ModuleType] = []
        self._pending: list[Callable[[], None]] = []
        self._hidden: list[Callable[[], None]] = []  # the searches that `run_with_hidden` adds
        marks = marked_methods(cls)
        self._queries = {name for name, mark in marks.items() if not (mark.is_command or includes_queries)}
        self.mentioned = {name for name in dir(cls) if name.startswith("__")} | (marks.keys() - self._queries)

    def run(self) -> dict[VariableKey, Variable]:
        """Follow each attribute name that the code mentions, on the class and on each module that it uses."""
        size = None
        while size != (size := (len(self._seen), len(self.mentioned))):
            if not _LOOKUPS_BY_STRING.isdisjoint(self.mentioned):
                self.mentioned |= {*dir(self._cls)} - self._queries
            for name in sorted(self.mentioned):
                for function in functions_for_attribute(self._cls, name):
                    self._follow(function, "")
                for base in self._cls.__mro__:
                    if name in vars(base) and not name.startswith("__"):
                        self._follow_member(base, name)
                for module in self._modules:
                    if name in vars(module):
                        self._add(self._scope(module.__name__), Variable(vars(module), name))
            while self._pending:
                self._pending.pop()()
        return self.variables

    def run_with_hidden(self) -> dict[VariableKey, Variable]:
        """Find the hidden variables last, so that the others get the keys that snapshots have stored."""
        plain = dict(self.run())
        self._pending += self._hidden
        self._hidden = self._pending
        return {key: variable._replace(is_hidden=True) for key, variable in self.run().items()} | plain

    def _scope(self, module: str) -> str:
        """Omit the name of the class's own module, because an upgrade may move the class."""
        return "global " + ("" if module == self._cls.__module__ else module)

    def _is_users(self, module: Any) -> bool:
        if not isinstance(module, str) or module.partition(".")[0] == "rayraft":
            return False
        if module in (MAIN_MODULE, self._cls.__module__):
            return True
        return is_user_module(module) if self._overlay is None else module in self._overlay.sources

    def _add(self, scope: str, variable: Variable) -> None:
        key = scope, variable.name
        if key not in self.variables and not (variable.name.startswith("__") and variable.name.endswith("__")):
            self.variables[key] = variable
            self._follow(variable.read(), f"{scope}.{variable.name}")

    def _follow(self, value: Any, path: str) -> None:
        """Search a value later, which keeps the stack flat. ``path`` names it, if a variable holds it."""
        if id(value) not in self._seen:
            self._seen[id(value)] = value
            self._pending.append(partial(self._search, value, path))

    def _follow_member(self, cls: type, name: str) -> None:
        member = vars(cls)[name]
        kind = type(member)
        is_descriptor = hasattr(kind, "__get__") and self._is_users(kind.__module__) and kind.__dictoffset__
        if is_descriptor and not issubclass(kind, type):
            scope = "self" if cls is self._cls else f"{self._scope(cls.__module__)}:{cls.__name__}"
            self._add_hidden((f"{scope}.{name}", _ALL_ATTRIBUTES), Variable(member, _ALL_ATTRIBUTES))
        self._follow(member, "")

    def _function_scope(self, function: FunctionType) -> str:
        return f"{self._scope(function.__module__)}:{function.__qualname__.removeprefix(self._cls.__qualname__ + '.')}"

    def _search_cache(self, member: Any) -> None:
        while type(member) in (staticmethod, classmethod, property):
            member = member.fget if type(member) is property else member.__func__
        if not self._includes_queries and can_watch(member) and self._is_users(member.__module__):
            variable = Variable(CacheWatch.of(member, self._is_users), f"{member.__name__}()")
            self._add_hidden((self._function_scope(member), "cache"), variable)

    def _search_generic(self, function: Any) -> None:
        registry = _Registry(function, dict(function.registry))
        self._add_hidden((self._function_scope(function), "registry"), Variable(registry, "registry"))
        self._hidden.extend(partial(self._follow, each, "") for each in registry.first.values())

    def _add_hidden(self, key: VariableKey, variable: Variable) -> None:
        self._hidden.append(lambda: self.variables.update({key: variable}))

    def _search_defaults(self, function: FunctionType) -> None:
        for name, value in parameter_defaults(function):
            if issubclass(type(value), (*_CONTAINERS, Iterator)):
                self._add(f"{self._function_scope(function)}()", Variable(_Default(function, name), name))
            else:
                self._follow(value, f"{self._function_scope(function)}().{name}")

    def _search(self, value: Any, path: str) -> None:
        kind: type = type(value)
        if kind is FunctionType:
            self._search_function(value, path)
        elif kind is ContextVar:
            self._add_hidden((f"context {path}", value.name), Variable(value, value.name))
        elif kind is singledispatchmethod:
            self._hidden.append(partial(self._follow, value.dispatcher, ""))
        elif value is weakref.finalize:  # under any name
            self.mentioned.add("finalize")
        elif issubclass(kind, ModuleType):
            if self._is_users(value.__name__):
                self._modules.append(value)
                self._seen[id(vars(value))] = value  # so that `run` makes another round
        elif issubclass(kind, type):
            self._search_class(value)
        elif kind is MethodType:
            self._follow(value.__self__, path)
            self._follow(value.__func__, "")
        elif kind is partial:
            self._follow(value.func, path)
        elif kind in (dict, list, tuple):
            for item in islice(value.values() if kind is dict else value, MAX_SEARCHED_ITEMS):
                self._follow(item if callable(item) else type(item), "")
        elif self._is_users(kind.__module__):
            self._follow(kind, "")
            if path and kind.__dictoffset__ and not issubclass(kind, Enum):
                self.variables[path, _ALL_ATTRIBUTES] = Variable(value, _ALL_ATTRIBUTES)
        elif kind.__module__ in ("builtins", "functools"):  # a property, a static method or a cached function
            self._search_cache(value)
            for function in underlying_functions(value):
                self._follow(function, "")

    def _search_class(self, cls: type) -> None:
        if not self._is_users(cls.__module__):
            return
        for base in cls.__bases__:
            self._follow(base, "")
        for name, member in list(vars(cls).items()):
            if hasattr(type(member), "__get__"):
                self._follow_member(cls, name)
            elif not issubclass(cls, Enum):
                self._add(f"{self._scope(cls.__module__)}:{cls.__name__}", Variable(cls, name))

    def _search_function(self, function: FunctionType, path: str) -> None:
        for wrapped in underlying_functions(function):
            self._follow(wrapped, "")
        if function.__code__ is _GENERIC_CODE and self._is_users(function.__module__):
            self._search_generic(function)
        namespace = function.__globals__
        if not self._is_users(namespace.get("__name__")):
            return
        scope = self._scope(namespace["__name__"])
        self._hidden.append(partial(self._search_defaults, function))
        for name in sorted(cloudpickle_private.extract_code_globals(function.__code__)):
            self._add(scope, Variable(namespace, name))
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            stored_name = _DATACLASS_DEFAULT.sub(r"\1", name)
            self._add(f"{path or scope}:{function.__qualname__}", Variable(cell, stored_name))
        for name in list(vars(function)):
            self._add(f"{path or scope}:{function.__qualname__}.", Variable(function, name))
        for code in nested_code_objects(function.__code__):
            self.mentioned.update(code.co_names)
            for module in _imported_modules(code, namespace.get("__package__") or ""):
                self._follow_import(module)

    def _follow_import(self, module: str) -> None:
        """Import a module now that a function imports when it runs, because its first values must be known."""
        if self._overlay is not None and self._is_users(module) and not self._includes_queries:
            with suppress(Exception):  # the function gets this error too
                self._follow(self._overlay.import_module(module), "")


def _imported_modules(code: CodeType, package: str) -> Iterator[str]:
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for level, names, module in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if module.opname == "IMPORT_NAME":
            yield from modules_of_from_import(package, level.argval, module.argval, names.argval or ())

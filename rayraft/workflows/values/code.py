"""The stored code of a run: the function, its arguments, and the sources of the modules it imports."""

import dis
import hashlib
import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache, lru_cache, reduce
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from rayraft.machine.code.modules import (
    MAIN_MODULE,
    Overlay,
    collect_module_sources,
    is_user_module,
    modules_of_from_import,
    pack_sources,
    unpack_sources,
)
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PLAIN_TYPES, pickle_value
from rayraft.machine.pickling.by_value import pickling_by_value
from rayraft.workflows.values.classes import Classes, ClassPickler, ImportedGlobal, step_path
from rayraft.workflows.values.stored_modules import PrivateModules, RunOverlay

type Call = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
_MODULES_TRAILER: Final = b"\0modules"  # follows the pickle and the hash of its modules; pickle ignores trailing bytes
_ARCHIVED_FLAG: Final = b"\0archived"  # directly follows the pickle of a run with durability="archive"
_DIGEST_LENGTH: Final = 12  # hexadecimal digits
_CLOUDPICKLE_GLOBALS: Final = cloudpickle_private.builtin_type.__globals__
_IMPORT_NAME: Final = dis.opmap["IMPORT_NAME"]


class Modules(NamedTuple):
    """The sources of the user modules that a run imports."""

    digest: str = ""
    sources: bytes = b""

    def overlay(self) -> Overlay:
        return _overlay(self.sources)


class PackedCode(NamedTuple):
    data: bytes
    classes: Classes
    modules: Modules = Modules()


active_shipped_modules = Modules()  # the modules that this process imports instead of its own files


@lru_cache(maxsize=8)
def _overlay(sources: bytes) -> Overlay:
    return RunOverlay(unpack_sources(sources))


def shipped_modules(classes: Classes | None) -> Modules:
    """Return the modules that an execution imports instead of this process's files."""
    if classes is None or classes.private_modules is None:
        return active_shipped_modules
    return Modules(classes.private_modules.digest, classes.private_modules.sources)


def private_modules_for(modules: Modules) -> PrivateModules | None:
    """Return copies of a run's modules, or None if this process has the same version of them."""
    stored = modules.overlay().sources
    own = _collect_module_sources(frozenset(stored), active_shipped_modules).overlay().sources
    if all(name in own and own[name].text == stored[name].text and is_user_module(name) for name in stored):
        return None
    return _private_modules(modules)


@lru_cache(maxsize=8)
def _private_modules(modules: Modules) -> PrivateModules:
    return PrivateModules(*modules)


def modules_digest(data: bytes) -> str:
    """Return the hash of the `Modules` that stored code needs, or an empty string if it needs none."""
    return data[_flag_offset(data) :].removesuffix(_MODULES_TRAILER).decode()


def _flag_offset(data: bytes) -> int:
    return len(data) - (len(_MODULES_TRAILER) + _DIGEST_LENGTH if data.endswith(_MODULES_TRAILER) else 0)


def flag_as_archived(data: bytes) -> bytes:
    """Return stored code with the flag that makes every process execute the run with ``durability="archive"``."""
    offset = _flag_offset(data)
    return data[:offset] + _ARCHIVED_FLAG + data[offset:]


def is_flagged_as_archived(data: bytes) -> bool:
    return data.endswith(_ARCHIVED_FLAG, 0, _flag_offset(data))


def pack_code(call: Call, parent: Classes | None = None) -> PackedCode:
    """Pickle a call together with the user code that it depends on. ``parent`` holds the classes of the calling run.

    Modules are copied where possible, each function with its source, because importing them again would lose the values
    that the program has given them.
    """
    own = _user_modules()
    with suppress(Exception):
        return _pack(call, own, parent, None)
    # A module holds a lock or a connection, so the worker imports all modules but the function's package, or all.
    package = (getattr(call[0], "__module__", None) or MAIN_MODULE).partition(".")[0]
    if copied := [name for name in own if name.partition(".")[0] == package]:
        with suppress(Exception):
            return _pack(call, copied, parent, ModuleGlobals(copied))
    return pack_code_as_source(call, parent)


def pack_code_as_source(call: Call, parent: Classes | None = None) -> PackedCode:
    """Like `pack_code`, but refer to user modules by name, and collect their source."""
    return _pack(call, (), parent, ModuleGlobals(()))


def _pack(call: Call, copied: Collection[str], parent: Classes | None, shared: ModuleGlobals | None) -> PackedCode:
    with pickling_by_value(copied):
        data = (pickler := _CodePickler((), parent, shared)).dumps(call)
        imports = frozenset(pickler.imports | pickler.owners.difference(copied))
        modules = _collect_module_sources(imports, shipped_modules(parent))
        if modules.digest and copied:
            data = (pickler := _CodePickler(modules.overlay().sources, parent, shared)).dumps(call)
    if modules.digest:
        data += modules.digest.encode() + _MODULES_TRAILER
    pickler.classes.copied_modules = [name for name in copied if name not in modules.overlay().sources]
    return PackedCode(data, pickler.classes, modules)


class ModuleGlobals:
    """Pickles by name the globals of user modules that cannot be pickled by value.

    cloudpickle copies each global that a function uses, even one that it imported from another module.
    """

    def __init__(self, copied: Collection[str]) -> None:
        """``copied`` has the modules that are pickled by value, and that the reader does not import."""
        self._copied = copied
        self._names: dict[int, tuple[str, str]] = {}
        for module in _user_modules():  # a module follows its imports, so the defining one wins
            for name, value in [*getattr(sys.modules.get(module), "__dict__", {}).items()]:
                if name.isidentifier() and not name.startswith("__"):
                    self._names.setdefault(id(value), (module, name))

    def reduce_function(self, function: FunctionType, reduced: Any) -> Any:
        """Adapt ``reduced``, which pickles a function by value."""
        if function.__module__ not in self._copied and (imported := _imported_step(function)) is not None:
            return imported.reduce_as_object()
        make, args, (attributes, slots), *rest = reduced
        used = {name: self._by_name_if_unpicklable(value) for name, value in slots["__globals__"].items()}
        return make, args, (attributes, slots | {"__globals__": used}), *rest

    def _by_name_if_unpicklable(self, value: Any) -> Any:
        if type(value) in PLAIN_TYPES or (name := self._names.get(id(value))) is None or name[0] in self._copied:
            return value
        try:
            pickle_value(value)
        except Exception:
            return ImportedGlobal(*name)
        return value


def _imported_step(function: FunctionType) -> ImportedGlobal | None:
    """Return the name of a function that a user module defines as a step, which cloudpickle would copy."""
    path = step_path(function)
    with suppress(KeyError, AttributeError):
        found: Any = reduce(getattr, path.split("."), sys.modules[function.__module__])
        if found is function and _is_shipped(function.__module__):
            return ImportedGlobal(function.__module__, path)
    return None


class _CodePickler(ClassPickler):
    """Collects in ``imports`` the modules that loading or running the code imports."""

    def __init__(self, imported: Collection[str], parent: Classes | None, shared: ModuleGlobals | None) -> None:
        """Pickle classes from the ``imported`` modules by name, because the worker imports those anyway."""
        self.classes = Classes() if parent is None else parent.copy()
        super().__init__(self.classes, registers=True)
        self.imports: set[str] = set()
        self.owners: set[str] = set()  # the modules of the other objects, which are imported unless they are copied
        self._imported, self._shared = imported, shared

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is FunctionType and _CLOUDPICKLE_GLOBALS.get(obj.__name__) is obj:
            return NotImplemented  # every pickle names several of these helpers, and the general lookup is slow
        if type(obj) is FunctionType and (imported := self.classes.private_name_of(obj)):
            return imported.reduce_as_object()
        if issubclass(type(obj), type) and obj.__module__ in self._imported and _is_importable(obj):
            return NotImplemented
        reduced = super().reducer_override(obj)
        if type(obj) is FunctionType and reduced is not NotImplemented:
            self.imports.update(_imported_module_names(obj.__code__, obj.__globals__.get("__package__") or ""))
            return reduced if self._shared is None else self._shared.reduce_function(obj, reduced)
        if type(obj) is ImportedGlobal:
            self.imports.add(obj.module)
        elif type(obj) is ModuleType and self.dispatch_table[ModuleType](obj)[1] == (obj.__name__,):
            self.imports.add(obj.__name__)
        elif reduced is NotImplemented and type(module := getattr(obj, "__module__", None)) is str:
            self.owners.add(module)  # any object may pickle as its name, as an `lru_cache` does
        return reduced


def _is_importable(cls: type) -> bool:
    return cloudpickle_private.lookup_module_and_name(cls, cls.__qualname__) is not None


@lru_cache(maxsize=4096)
def _imported_module_names(code: CodeType, package: str) -> frozenset[str]:
    """Return the modules that a function may import when it runs. Some of these names may not be modules."""
    names = {
        name for inner in code.co_consts if type(inner) is CodeType for name in _imported_module_names(inner, package)
    }
    if "import_module" in code.co_names or "__import__" in code.co_names:
        names |= {text for text in code.co_consts if type(text) is str and text.replace(".", "_").isidentifier()}
    if _IMPORT_NAME in code.co_code[::2]:
        names.update(_import_statements(code, package))
    return frozenset(names - {""})


def _import_statements(code: CodeType, package: str) -> Iterator[str]:
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for at, instruction in enumerate(instructions):
        if instruction.opcode == _IMPORT_NAME:
            level, names = instructions[at - 2].argval, instructions[at - 1].argval
            yield from modules_of_from_import(package, level, instruction.argval, names or ())


_modules_cache: dict[frozenset[str], tuple[Modules, dict[str, str], list[tuple[str, int, int]]]] = {}


def _collect_module_sources(imports: frozenset[str], inherited: Modules) -> Modules:
    """Return the sources of the user modules among ``imports`` and their transitive imports."""
    # A child run gets its parent's version.
    if inherited.digest and not imports.isdisjoint(inherited.overlay().sources):
        return inherited
    if (known := _modules_cache.get(imports)) is not None and _file_versions(known[1]) == known[2]:
        return known[0]
    sources = collect_module_sources(
        sorted(name for name in imports if name and name != MAIN_MODULE and is_user_module(name))
    )
    sources = {name: source for name, source in sources.items() if name.partition(".")[0] != "rayraft"}
    packed, files = pack_sources(sources), {name: source.file for name, source in sources.items()}
    modules = Modules(hashlib.sha256(packed).hexdigest()[:_DIGEST_LENGTH], packed) if sources else Modules()
    _modules_cache[imports] = modules, files, _file_versions(files)
    return modules


def _file_versions(files: dict[str, str]) -> list[tuple[str, int, int]]:
    """Describe the files of these modules. One may since have been imported from another file."""
    versions = []
    for name, known in files.items():
        file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__") or known
        with suppress(OSError):
            status = os.stat(file)
            versions.append((file, status.st_mtime_ns, status.st_size))
    return versions


def _user_modules() -> list[str]:
    return [name for name in [*sys.modules] if _is_shipped(name)]


@cache
def _is_shipped(name: str) -> bool:
    module = sys.modules.get(name)
    return (
        type(module) is ModuleType
        and module.__name__ == name != MAIN_MODULE
        and "__file__" in vars(module)
        and is_user_module(name)
    )

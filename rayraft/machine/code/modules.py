"""Store the source of a user's modules with the class, so that editing the files does not affect the nodes.

Users often edit their own files without thinking of the group that runs them, whereas an installed package changes only
when it is reinstalled. So the group stores the source of the class's module and everything that it imports, except the
standard library and installed packages. On a node, this source replaces the files. Ordinary imports find it, so
everything that works in a module still works, including locks, enums and function-level imports.

Files and environment variables that a module reads during import are not stored.
"""

import contextlib
import hashlib
import importlib
import os
import re
import sys
import sysconfig
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache, cached_property
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, ClassVar

import msgspec

from rayraft.errors import ClassNotLoadable
from rayraft.formats.api_names import old_star_imports
from rayraft.util.lazy import IMPORT_TIME, load_available

MAIN_MODULE = "__main__"
PACKAGES_OF_HANDLES = ("ray", "rayraft")  # their objects are valid in only one cluster
# rayraft's built-in classes are stored like user modules, so that a later version cannot change how stored data
# behaves.
KEYVALUE_MODULE = "rayraft.machine.keyvalue"
DISK_KEYVALUE_MODULE = "rayraft.machine.keyvalue_disk"
COORDINATION_PACKAGE = "rayraft.machine.coordination"
BUILTIN_CLASSES = {
    KEYVALUE_MODULE: "KeyValue",
    DISK_KEYVALUE_MODULE: "DiskKeyValue",
    f"{COORDINATION_PACKAGE}.coordinator": "Coordinator",
}
MAX_MODULE_CHARS = 1 << 20  # only a hash is stored for a larger module
MAX_TOTAL_SOURCE_CHARS = 8 << 20  # beyond this, the modules farthest from the class are loaded from files
SITE_DIRECTORIES = {"site-packages", "dist-packages"}
_LOGICAL_LINE_PATTERN = r"(?:[^\n\\;]|\\\n|\\)*"  # a line, including backslash continuations
_IMPORT_STATEMENT_PATTERN = re.compile(
    r"(?:^|[:;])[ \t]*(?:lazy[ \t]+)?"
    rf"(?:from[ \t]+([.\w]+)[ \t]+import[ \t]*(\([^)]*\)|{_LOGICAL_LINE_PATTERN})"
    rf"|import[ \t]+({_LOGICAL_LINE_PATTERN}))",
    re.MULTILINE,
)
_DOTTED_NAME_PATTERN = re.compile(r"\w+(?:\.\w+)*")


class Source(msgspec.Struct, frozen=True, array_like=True):
    """One module's source. If it is too large to store, ``text`` is None and the node's file must match ``hash``."""

    text: str | None
    file: str
    package: bool
    hash: str = ""


Sources = dict[str, Source]


def pack_sources(sources: Mapping[str, Source]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(dict(sorted(sources.items()))))


def unpack_sources(data: bytes) -> Sources:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Sources) if data else {}


# --- collecting sources -----------------------------------------------------------------------------------------------


def collect_module_sources(modules: Iterable[str], packages: Collection[str] = ()) -> Sources:
    """Return the sources of the user modules among ``modules`` and their transitive imports.

    User modules are those in ``packages``, and those outside the standard library and installed packages.
    """
    sources: Sources = {}
    waiting, seen, size = [*dict.fromkeys(modules), KEYVALUE_MODULE], set(), 0
    for name in waiting:  # grows during iteration, nearest modules first
        if name in seen:
            continue
        seen.add(name)
        file, package = _module_file(name)
        is_stored = name in BUILTIN_CLASSES or f"{name}.".startswith(f"{COORDINATION_PACKAGE}.")
        if not is_stored and not _is_user_module(name, file, packages):
            continue
        text = _read_source(file) if file or not package else ""  # a namespace package has no source
        if text is None:
            continue
        stored_text = text if len(text) <= MAX_MODULE_CHARS else None
        if size + len(stored_text or "") > MAX_TOTAL_SOURCE_CHARS:
            continue
        size += len(stored_text or "")
        sources[name] = Source(stored_text, file, package, _hash(text) if stored_text is None else "")
        if "." in name:
            waiting.append(name.rpartition(".")[0])
        waiting += modules_imported_by(text, name, package=package)
    return sources


def legacy_keyvalue_sources() -> Sources:
    """Return the first version of `rayraft.KeyValue`, which groups without stored source still run."""
    file = Path(__file__).parents[1] / "formats" / "keyvalue_1.py"
    return {KEYVALUE_MODULE: Source(file.read_text("utf-8"), str(file), package=False)}


def main_source() -> Source | None:
    """Return the source of this process's script, or None in a notebook or if it cannot be read."""
    file = getattr(sys.modules.get(MAIN_MODULE), "__file__", None) or ""
    text = _read_source(file) if file.endswith(".py") else None
    return Source(text, file, package=False) if text is not None and len(text) <= MAX_MODULE_CHARS else None


def _read_source(file: str) -> str | None:
    """Return the source in a Python file, or None if it cannot be read."""
    try:
        return decode_source(Path(file).read_bytes())
    except OSError, SyntaxError, UnicodeDecodeError:
        return None


def _module_file(name: str) -> tuple[str, bool]:
    """Return a module's file (or "") and whether it is a package, without importing it."""
    if (module := sys.modules.get(name)) is not None:
        file, package = getattr(module, "__file__", None), hasattr(module, "__path__")
    elif (spec := _find_module_spec(name)) is not None:
        file, package = spec.origin if spec.has_location else None, spec.submodule_search_locations is not None
    else:
        return "", False
    return (file if file and file.endswith(".py") else ""), package


def _find_module_spec(name: str) -> ModuleSpec | None:
    """Find a module's spec on disk without importing its parent packages."""
    above = name.rpartition(".")[0]
    path = None
    if above:
        path = getattr(sys.modules.get(above), "__path__", None)
        if path is None:
            package = _find_module_spec(above)
            path = package.submodule_search_locations if package is not None else None
        if path is None:
            return None
    try:
        return PathFinder.find_spec(name, path)
    except ImportError, ValueError:
        return None


def is_user_module(name: str) -> bool:
    """Return whether a module is user code rather than part of Python or an installed package."""
    return _is_user_module(name, _module_file(name)[0], ())


def _is_user_module(name: str, file: str, packages: Collection[str]) -> bool:
    top = name.partition(".")[0]
    if top == "rayraft" or top in sys.builtin_module_names:
        return False
    if top in packages:
        return True
    if not file:
        paths = list(getattr(sys.modules.get(name), "__path__", ()))
        return bool(paths) and all(_is_user_module(name, f"{path}/", packages) for path in paths)
    return not is_installed_file(file)


def is_installed_file(file: str) -> bool:
    """Return whether an absolute path belongs to Python or to an installed package."""
    return not SITE_DIRECTORIES.isdisjoint(Path(file).parts) or file.startswith(_stdlib_prefixes())


@cache
def _stdlib_prefixes() -> tuple[str, ...]:
    """Computed on first use, because it loads Python's build configuration, which most clients do not need."""
    return tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib"))


def modules_imported_by(text: str, name: str, *, package: bool) -> list[str]:
    """Return every module that the source may import. Some of the names may not be modules."""
    here = name if package else name.rpartition(".")[0]
    imported: list[str] = []
    # Parsing would take seconds for a large application.
    for base, names, modules in _IMPORT_STATEMENT_PATTERN.findall(text):
        if modules:
            imported += _DOTTED_NAME_PATTERN.findall(modules)
            continue
        module = base.lstrip(".")
        imported += modules_of_from_import(here, len(base) - len(module), module, _DOTTED_NAME_PATTERN.findall(names))
    return [each for each in imported if each]


def modules_of_from_import(package: str, level: int, module: str, names: Iterable[str]) -> list[str]:
    """Return the modules that ``from module import names`` may import in ``package``, with ``level`` leading dots."""
    above = package.rsplit(".", level - 1)[0] if level else ""
    base = ".".join(filter(None, (above, module)))
    return [base, *(f"{base}.{name}" for name in names)]


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()


# --- importing from stored sources ------------------------------------------------------------------------------------


class Overlay:
    """The modules of one version of a class, built from their stored source and imported in place of the files.

    1. At most one overlay is installed in a process. Imports and pickles resolve to its modules.
    2. An overlay builds each module once, on first import.
    3. Already imported modules are reused if all of them were built from the same source.

    One process per version would not work. An upgrade is a log entry, so all nodes would restart at once, and again on
    every replay. A failed migration must also leave the old object intact.
    """

    current: ClassVar[Overlay | None] = None  # the installed overlay
    runs_stored_source: ClassVar[bool] = True  # a sandbox runs the test's own modules instead

    def __init__(self, sources: Mapping[str, Source]) -> None:
        self.sources = {name: source for name, source in sources.items() if name != MAIN_MODULE}
        self._modules: dict[str, ModuleType] | None = None  # its modules, while they are not in `sys.modules`
        self._shadowed_modules: dict[str, ModuleType] = {}  # the file-based modules, while it is installed

    @property
    def is_installed(self) -> bool:
        return Overlay.current is self

    def install(self) -> None:
        """Make imports resolve to these stored modules instead of the files, until another overlay is installed."""
        if self.is_installed:
            return
        uninstall_overlay()
        load_available(with_features=any(name.startswith(COORDINATION_PACKAGE) for name in self.sources))
        Overlay.current = self
        self._shadowed_modules = self._imported_modules()
        if self._modules is None:
            same = all(
                _was_loaded_from_source(module, self.sources[name]) for name, module in self._shadowed_modules.items()
            )
            self._modules = self._shadowed_modules if same else {}
        sys.meta_path.insert(0, self)
        self._swap_modules(self._modules)

    def uninstall(self) -> None:
        sys.meta_path.remove(self)
        self._modules = self._imported_modules()
        Overlay.current = None
        self._swap_modules(self._shadowed_modules)

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Install this overlay for the duration of the context. No other thread may import or unpickle meanwhile."""
        with restoring_overlay():
            self.install()
            yield

    def find_attribute(self, module: str, name: str) -> Any:
        """Return the attribute ``name`` of one of the overlay's modules, or None if either does not exist."""
        if module not in self.sources:
            return None
        value: Any = self.import_module(module)
        for part in name.split("."):
            value = getattr(value, part, None)
        return value

    def import_module(self, name: str) -> ModuleType:
        """Return one of the overlay's modules, whether or not it is installed."""
        module = self._get_module(name)
        if module is not None:
            return module
        with self.installed():
            return importlib.import_module(name)

    def module_globals(self) -> Iterator[Any]:
        """Yield the globals of the overlay's imported modules."""
        for module in filter(None, map(self._get_module, self.sources)):
            yield from list(vars(module).values())

    def _get_module(self, name: str) -> ModuleType | None:
        return (sys.modules if self.is_installed else self._modules or {}).get(name)

    def _imported_modules(self) -> dict[str, ModuleType]:
        return {name: sys.modules[name] for name in self.sources if name in sys.modules}

    def _swap_modules(self, modules: Mapping[str, ModuleType]) -> None:
        """Bind the names in ``sources`` to ``modules``, in `sys.modules` and on their parent packages."""
        for name in self.sources:
            sys.modules.pop(name, None)
        sys.modules.update(modules)
        for name, module in modules.items():
            above, _, own = name.rpartition(".")
            if above in sys.modules:
                setattr(sys.modules[above], own, module)
        package = sys.modules.get("rayraft")
        for name, cls in BUILTIN_CLASSES.items():  # user classes may inherit from them
            if name in self.sources and hasattr(package, cls):
                setattr(package, cls, getattr(importlib.import_module(name), cls))

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Find a module for Python's import system."""
        source = self.sources.get(name)
        if source is None:
            return None
        file = PathFinder.find_spec(name, path)  # may be None; code may look for data files next to it
        folders = list(file.submodule_search_locations or []) if file is not None else []
        if not source.file:
            spec = ModuleSpec(name, None, is_package=True)
            spec.submodule_search_locations = folders
            return spec
        location = file.origin if file is not None and file.has_location and file.origin else source.file
        folders = folders or [str(Path(location).parent)]
        return spec_from_file_location(
            name,
            location,
            loader=StoredSourceLoader(name, location, source),
            submodule_search_locations=folders if source.package else None,
        )


@contextlib.contextmanager
def restoring_overlay() -> Iterator[None]:
    """Undo the block's installation of overlays, so that this process imports what it did before."""
    before = Overlay.current
    try:
        yield
    finally:
        if before is not None:
            before.install()
        else:
            uninstall_overlay()


def uninstall_overlay() -> None:
    """Uninstall the current overlay, so that imports resolve to the files again."""
    if Overlay.current is not None:
        Overlay.current.uninstall()


def overlay_for_sources(sources: Mapping[str, Source]) -> Overlay:
    """Return an import `Overlay` for these module sources, reusing the installed one if its sources match."""
    new, now = Overlay(sources), Overlay.current
    return now if now is not None and now.sources == new.sources else new


class StoredSourceLoader(SourceFileLoader):
    """A module loader that reads the stored source instead of the file."""

    def __init__(self, name: str, path: str, source: Source) -> None:
        super().__init__(name, path)
        self.source = source

    @cached_property
    def lines(self) -> list[str]:
        return (self.source.text or "").split("\n")

    def get_source(self, fullname: str) -> str:
        if self.source.text is not None:
            return self.source.text
        text = super().get_source(fullname) or ""
        if _hash(text) != self.source.hash:
            raise ClassNotLoadable(
                f"the file {self.path} has changed since the class was sent to the group. The group does not store "
                f"modules larger than {MAX_MODULE_CHARS >> 20} MiB, so it needs the original file. Restore the file, "
                "and move the code that you want to change into a smaller module"
            )
        return text

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.get_source(fullname), self.path, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        vars(module).update(old_star_imports(self.get_source(self.name)))
        super().exec_module(module)


def _was_loaded_from_source(module: ModuleType, source: Source) -> bool:
    loader = getattr(module, "__loader__", None)
    if isinstance(loader, StoredSourceLoader):
        return loader.source == source
    file = getattr(module, "__file__", None)
    if not file:
        return not source.file and hasattr(module, "__path__")
    return source.text is not None and _read_source(file) == source.text and Path(file).stat().st_mtime < IMPORT_TIME


def is_trusted(cls: type) -> bool:
    """Return whether a class is rayraft's own, so that nodes skip the checks that a user's class needs.

    The benchmarks' classes stand for a user's, so they pay for those checks.
    """
    return cls.__module__.startswith("rayraft.") and not cls.__module__.startswith("rayraft.bench.")

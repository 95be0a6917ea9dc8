"""Keep the modules that a user wrote as text with the class: nodes run them as they were, whatever the files say now.

People who edit a file of their own often do not think of the group that runs it. An installed package changes only when
somebody installs another one. So the text of the class's module is kept, and of all that it imports, except for the
standard library and installed packages. On a node the text is used in place of the files. Ordinary imports find it, and
everything works that can be done with a module, such as locks, enums and imports in functions.

What a module reads from elsewhere while it is imported (a file, the environment) is not kept.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import re
import sys
import sysconfig
import time
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, ClassVar, TypeAlias

import msgspec

from rayraft.errors import ClassNotLoadable

MAIN = "__main__"
# Kept like a user's modules, because a later version must not change what was stored. `rayraft` offers these classes.
KEYVALUE = "rayraft.machine.keyvalue"
COORDINATION = "rayraft.machine.coordination"
OFFERED = {KEYVALUE: "KeyValue", f"{COORDINATION}.coordinator": "Coordinator"}
MAX_MODULE = 1 << 20  # characters; of a larger module only a hash is kept
MAX_MODULES = 8 << 20  # of all together; of the modules furthest from the class the files are used
_INSTALLED = {"site-packages", "dist-packages"}
_STANDARD = {sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib")}
_STARTED = time.time()
_LINE = r"(?:[^\n\\;]|\\\n|\\)*"  # a line, with the next one if it ends in a backslash
_IMPORTS = re.compile(
    rf"(?:^|[:;])[ \t]*(?:from[ \t]+([.\w]+)[ \t]+import[ \t]*(\([^)]*\)|{_LINE})|import[ \t]+({_LINE}))", re.MULTILINE
)
_DOTTED = re.compile(r"\w+(?:\.\w+)*")


class Source(msgspec.Struct, frozen=True, array_like=True):
    """One module. ``text`` is None if it is too large to be kept: then the file on the node must have this ``hash``."""

    text: str | None
    file: str
    package: bool
    hash: str = ""


Sources: TypeAlias = dict[str, Source]


def pack_sources(sources: Mapping[str, Source]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(dict(sorted(sources.items()))))


def unpack_sources(data: bytes) -> Sources:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Sources) if data else {}


# --- what is kept -----------------------------------------------------------------------------------------------------


def sources_of(modules: Iterable[str], packages: Collection[str] = ()) -> Sources:
    """Return the text of ``modules`` and of what they import, as far as it is the user's own.

    That is everything in ``packages``, and everything outside of the standard library and of installed packages.
    """
    found: Sources = {}
    waiting, seen, size = [*dict.fromkeys(modules), KEYVALUE], set(), 0
    for name in waiting:  # grows as it is read, with the nearest modules first
        if name in seen:
            continue
        seen.add(name)
        file, package = _file_of(name)
        is_stored = f"{name}.".startswith((f"{KEYVALUE}.", f"{COORDINATION}."))
        if not is_stored and not _is_own(name, file, packages):
            continue
        text = _text_in(file) if file or not package else ""  # a folder without an __init__.py has no text
        if text is None:
            continue
        kept = text if len(text) <= MAX_MODULE else None
        if size + len(kept or "") > MAX_MODULES:
            continue
        size += len(kept or "")
        found[name] = Source(kept, file, package, _hash(text) if kept is None else "")
        if "." in name:
            waiting.append(name.rpartition(".")[0])
        waiting += _imported_by(text, name, package=package)
    return found


def first_keyvalue() -> Sources:
    """Return `rayraft.KeyValue` as it was when groups kept no text of it: those groups still run that version."""
    file = Path(__file__).parents[1] / "keyvalue_1.py"
    return {KEYVALUE: Source(file.read_text(), str(file), package=False)}


def main_source() -> Source | None:
    """Return the text of the script that this process runs; None in a notebook, or when it cannot be read."""
    file = getattr(sys.modules.get(MAIN), "__file__", None) or ""
    text = _text_in(file) if file.endswith(".py") else None
    return Source(text, file, package=False) if text is not None and len(text) <= MAX_MODULE else None


def _text_in(file: str) -> str | None:
    """Return the text of a Python file, or None if it cannot be read."""
    try:
        return decode_source(Path(file).read_bytes())
    except (OSError, SyntaxError, UnicodeDecodeError):
        return None


def _file_of(name: str) -> tuple[str, bool]:
    """Return the file of a module, empty if it has none, and whether it is a package. Imports nothing."""
    if (module := sys.modules.get(name)) is not None:
        file, package = getattr(module, "__file__", None), hasattr(module, "__path__")
    elif (spec := _find(name)) is not None:
        file, package = spec.origin if spec.has_location else None, spec.submodule_search_locations is not None
    else:
        return "", False
    return (file if file and file.endswith(".py") else ""), package


def _find(name: str) -> ModuleSpec | None:
    """Return what an import would find in the files, without importing the packages above it."""
    above = name.rpartition(".")[0]
    path = None
    if above:
        path = getattr(sys.modules.get(above), "__path__", None)
        if path is None:
            package = _find(above)
            path = package.submodule_search_locations if package is not None else None
        if path is None:
            return None
    try:
        return PathFinder.find_spec(name, path)
    except (ImportError, ValueError):
        return None


def is_own(name: str) -> bool:
    """Return whether a module is the user's, not one of Python or of an installed package."""
    return _is_own(name, _file_of(name)[0], ())


def _is_own(name: str, file: str, packages: Collection[str]) -> bool:
    top = name.partition(".")[0]
    if top == "rayraft" or top in sys.builtin_module_names:
        return False
    if top in packages:
        return True
    if not file:
        paths = list(getattr(sys.modules.get(name), "__path__", ()))
        return bool(paths) and all(_is_own(name, f"{path}/", packages) for path in paths)
    return _INSTALLED.isdisjoint(Path(file).parts) and not any(file.startswith(f"{path}/") for path in _STANDARD)


def _imported_by(text: str, name: str, *, package: bool) -> list[str]:
    """Return the modules that the text may import, anywhere in it. Some of these names may not be modules."""
    here = name if package else name.rpartition(".")[0]
    found: list[str] = []
    for base, names, modules in _IMPORTS.findall(text):  # a syntax tree would take seconds for a large program
        if modules:
            found += _DOTTED.findall(modules)
            continue
        module = base.lstrip(".")
        found += from_import(here, len(base) - len(module), module, _DOTTED.findall(names))
    return [each for each in found if each]


def from_import(package: str, level: int, module: str, names: Iterable[str]) -> list[str]:
    """Return what ``from module import names`` in ``package`` may import, with ``level`` dots before the module."""
    above = package.rsplit(".", level - 1)[0] if level else ""
    base = ".".join(filter(None, (above, module)))
    return [base, *(f"{base}.{name}" for name in names)]


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()


# --- in the place of the files ----------------------------------------------------------------------------------------


class Overlay:
    """The modules of one version of a class, made of their kept text and used in place of the files.

    1. One overlay at a time is installed in a process: imports and pickles find its modules.
    2. Each overlay makes a module once, when it is first imported.
    3. Modules that this process has imported already are used as they are, if all of them were made of the same text.

    A process for each version would not do. An upgrade is an entry of the log: all nodes would restart at the same
    moment, and again at each replay. And a migration that fails must leave the old object as it was.
    """

    current: ClassVar[Overlay | None] = None  # the one that is installed

    def __init__(self, sources: Mapping[str, Source]) -> None:
        self.sources = {name: source for name, source in sources.items() if name != MAIN}
        self._modules: dict[str, ModuleType] | None = None  # its own, while they are not in `sys.modules`
        self._displaced: dict[str, ModuleType] = {}  # those of the files, while it is installed

    @property
    def is_installed(self) -> bool:
        return Overlay.current is self

    def install(self) -> None:
        """Install this overlay until another one is."""
        if self.is_installed:
            return
        use_files()
        Overlay.current = self
        self._displaced = self._imported()
        if self._modules is None:
            same = all(_is_made_of(module, self.sources[name]) for name, module in self._displaced.items())
            self._modules = self._displaced if same else {}
        sys.meta_path.insert(0, self)
        self._exchange(self._modules)

    def uninstall(self) -> None:
        sys.meta_path.remove(self)
        self._modules = self._imported()
        Overlay.current = None
        self._exchange(self._displaced)

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Install this overlay while the context is open. No other thread may import or unpickle meanwhile."""
        before = Overlay.current
        self.install()
        try:
            yield
        finally:
            if before is not None:
                before.install()
            else:
                use_files()

    def find(self, module: str, name: str) -> Any:
        """Return what is called ``name`` in one of the modules, or None when there is no such module or name."""
        if module not in self.sources:
            return None
        found: Any = self._module(module)
        if found is None:
            with self.installed():
                found = importlib.import_module(module)
        for part in name.split("."):
            found = getattr(found, part, None)
        return found

    def members(self) -> Iterator[Any]:
        """Yield what is in the modules that were imported."""
        for module in filter(None, map(self._module, self.sources)):
            yield from list(vars(module).values())

    def _module(self, name: str) -> ModuleType | None:
        return (sys.modules if self.is_installed else self._modules or {}).get(name)

    def _imported(self) -> dict[str, ModuleType]:
        return {name: sys.modules[name] for name in self.sources if name in sys.modules}

    def _exchange(self, modules: Mapping[str, ModuleType]) -> None:
        """Make imports find ``modules`` for the names in ``sources``, also as attributes of their packages."""
        for name in self.sources:
            sys.modules.pop(name, None)
        sys.modules.update(modules)
        for name, module in modules.items():
            above, _, own = name.rpartition(".")
            if above in sys.modules:
                setattr(sys.modules[above], own, module)
        package = sys.modules.get("rayraft")
        for name, cls in OFFERED.items():  # users' classes may inherit from them
            if name in self.sources and hasattr(package, cls):
                setattr(package, cls, getattr(importlib.import_module(name), cls))

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Find a module for Python's import system."""
        source = self.sources.get(name)
        if source is None:
            return None
        file = PathFinder.find_spec(name, path)  # may find none; programs may look for data beside it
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
            loader=Loader(name, location, source),
            submodule_search_locations=folders if source.package else None,
        )


def use_files() -> None:
    """Make imports find the files again, and the modules that were imported from them."""
    if Overlay.current is not None:
        Overlay.current.uninstall()


def overlay_of(sources: Mapping[str, Source]) -> Overlay:
    """Return the installed overlay if it has the same text, else a new one."""
    new, now = Overlay(sources), Overlay.current
    return now if now is not None and now.sources == new.sources else new


class Loader(SourceFileLoader):
    """Loads a module as Python does from a file, but from the kept text."""

    def __init__(self, name: str, path: str, source: Source) -> None:
        super().__init__(name, path)
        self.source = source

    def get_source(self, fullname: str) -> str:
        if self.source.text is not None:
            return self.source.text
        text = super().get_source(fullname) or ""
        if _hash(text) != self.source.hash:
            raise ClassNotLoadable(
                f"the file {self.path} has changed since the group got its class. The group keeps no copy of a module "
                f"of more than {MAX_MODULE >> 20} MiB, so it needs the old file. Put that back, and move what you want "
                "to change into a smaller module"
            )
        return text

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.get_source(fullname), self.path, "exec", dont_inherit=True)


def _is_made_of(module: ModuleType, source: Source) -> bool:
    loader = getattr(module, "__loader__", None)
    if isinstance(loader, Loader):
        return loader.source == source
    file = getattr(module, "__file__", None)
    if not file:
        return not source.file and hasattr(module, "__path__")
    return source.text is not None and _text_in(file) == source.text and Path(file).stat().st_mtime < _STARTED

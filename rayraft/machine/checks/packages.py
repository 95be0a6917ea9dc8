"""The versions of Python and of the installed packages, and which of those packages a class uses.

A package is named by its top-level module, such as ``sklearn``, because that is how code and pickles refer to it.
"""

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from types import FrameType

from rayraft.machine.checks.references import References, package_of
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.modules import SITE_DIRECTORIES
from rayraft.machine.pickling.unpickling import unpickled_globals

PYTHON = "Python"
# A node itself runs on these, so upgrading rayraft or Ray would otherwise count as a change for every class.
_NODE_PACKAGES = frozenset({"rayraft", "ray", "cloudpickle", "msgspec", "rocksdict", "obstore", "google_crc32c"})
_METADATA_DIRECTORY = re.compile(r"([^-]+)-([^-]+)(?:-.*)?\.(?:dist|egg)-info")
_RECORDED_MODULE = re.compile(r"^(\w+)(?:/|\.py,|[.\w-]*\.so,)", re.MULTILINE)


@dataclass(frozen=True)
class InstalledPackages:
    """What is installed. A package without metadata has a hash of its source in place of a version."""

    versions: Mapping[str, str]

    @cached_property
    def id(self) -> int:
        return int.from_bytes(_hash([repr(sorted(self.versions.items())).encode()]), "big")

    def changes_since(self, earlier: Mapping[str, str]) -> dict[str, str]:
        """Describe each package that was added, removed or replaced."""
        return {
            name: f"{name} (was {earlier.get(name, 'not installed')}, now {self.versions.get(name, 'not installed')})"
            for name in sorted({*earlier, *self.versions})
            if earlier.get(name) != self.versions.get(name)
        }


@cache
def installed_environment() -> InstalledPackages:
    """Return the environment at the first call. A process keeps the packages that it has imported."""
    return read_environment(sys.path)


def read_environment(paths: Iterable[str]) -> InstalledPackages:
    """Read the metadata directly, because `importlib.metadata` needs a second to map packages to distributions."""
    versions = {PYTHON: f"{sys.version_info.major}.{sys.version_info.minor}"}
    for path in map(Path, dict.fromkeys(paths)):
        try:
            names = sorted(os.listdir(path))
        except OSError:  # it is missing, or a zip file
            continue
        found: dict[str, str] = {}
        for match in filter(None, map(_METADATA_DIRECTORY.fullmatch, names)):
            directory, name = path / match[0], _normalize(match[1])
            listed = _read(directory / "top_level.txt").split() or _RECORDED_MODULE.findall(_read(directory / "RECORD"))
            packages = {package for package in set(listed or [name]) if not package.startswith("__")}
            for package in packages:  # distributions may share a namespace package
                found[package] = f"{found[package]}, {match[2]}" if package in found else match[2]
        for name in names if path.name in SITE_DIRECTORIES else ():
            if (package := name.removesuffix(".py")).isidentifier() and package not in found and package[:2] != "__":
                files = sorted((path / name).rglob("*.py")) if package == name else [path / name]
                if files:
                    found[package] = f"source {_hash(_read(file).encode() for file in files).hex()}"
        versions = found | versions
    return InstalledPackages({name: versions[name] for name in sorted(versions.keys() - _NODE_PACKAGES)})


def _normalize(distribution: str) -> str:
    return re.sub(r"[-_.]+", "_", distribution).lower()


def _read(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(encoding="utf-8", errors="replace")
    return ""


def _hash(parts: Iterable[bytes]) -> bytes:
    digest = hashlib.blake2b(digest_size=6)
    for part in parts:
        digest.update(part)
    return digest.digest()


# --- the packages that a class uses -----------------------------------------------------------------------------------


class _ImportObserver:
    """A finder for `sys.meta_path` that finds nothing. It notes which module's function asks for each new module."""

    def __init__(self) -> None:
        self.imports: set[tuple[str, str]] = set()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and package_of(_module_of(frame)) in sys.stdlib_module_names:
            frame = frame.f_back
        if frame is not None and frame.f_code.co_name != "<module>":
            self.imports.add((_module_of(frame), name))


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


_import_observer = _ImportObserver()


class UsedPackages:
    """Finds the packages that a class's code refers to or has imported, or that its state and arguments contain.

    `sys.modules` does not tell, because it also has what Ray, the rest of the user's modules and the packages import.
    """

    def __init__(self) -> None:
        if _import_observer not in sys.meta_path:
            sys.meta_path.insert(0, _import_observer)
        _import_observer.imports.clear()  # a process runs one object
        self._key: object = None
        self._packages: set[str] = set()

    def of(self, loaded: LoadedClass, environment: InstalledPackages) -> set[str]:
        """Return Python and the packages, except those that are stored with the class."""
        imports = _import_observer.imports
        if self._key != (key := (loaded.cls, len(sys.modules), len(imports), len(unpickled_globals))):
            sources = {} if loaded.names.overlay is None else loaded.names.overlay.sources
            stored = set(map(package_of, sources)) - _NODE_PACKAGES
            references = References(
                sources, {*environment.versions, *sys.stdlib_module_names, *_NODE_PACKAGES} - stored
            )
            references.add_values([loaded.cls, *loaded.names.values()])
            for module, name in list(unpickled_globals):
                references.add_global(module, name) if name else references.add_module(module)
            for importer, module in list(imports):
                if references.is_user_code(importer):
                    references.add_module(module)
            self._key, self._packages = key, {PYTHON, *map(package_of, references.modules())} - stored
        return self._packages

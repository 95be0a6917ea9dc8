"""The versions of Python and of the installed packages, and which of those packages a class uses.

A package is named by its top-level module, such as ``sklearn``, because that is how code and pickles refer to it.
"""

from __future__ import annotations

import dis
import hashlib
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any

from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.functions import closure_values, nested_code_objects, underlying_functions, used_globals
from rayraft.machine.code.modules import SITE_DIRECTORIES, modules_imported_by
from rayraft.machine.pickling.unpickling import unpickled_modules

PYTHON = "Python"
# A node itself runs on these, so upgrading rayraft or Ray would otherwise count as a change for every class.
_NODE_PACKAGES = frozenset({"rayraft", "ray", "cloudpickle", "msgspec", "rocksdict", "obstore", "google_crc32c"})
_METADATA_DIRECTORY = re.compile(r"([^-]+)-([^-]+)(?:-.*)?\.(?:dist|egg)-info")
_RECORDED_MODULE = re.compile(r"^(\w+)(?:/|\.py,|[.\w-]*\.so,)", re.MULTILINE)
_REQUIREMENT = re.compile(r"^Requires-Dist: *([\w.-]+)(?!.*\bextra *==)", re.MULTILINE)


@dataclass(frozen=True)
class InstalledPackages:
    """What is installed. A package without metadata has a hash of its source in place of a version."""

    versions: Mapping[str, str]
    # The metadata directory and the packages of each distribution.
    distributions: Mapping[str, tuple[Path, Collection[str]]] = field(default_factory=dict)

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

    def with_dependencies(self, packages: set[str]) -> set[str]:
        names = [name for name, (_, provided) in self.distributions.items() if not packages.isdisjoint(provided)]
        for name in names:  # grows during iteration
            directory, provided = self.distributions[name]
            if _NODE_PACKAGES.isdisjoint(provided):
                required = set(map(_normalize, _REQUIREMENT.findall(_read(directory / "METADATA"))))
                names += required.intersection(self.distributions).difference(names)
        return packages.union(*(self.distributions[name][1] for name in names))


@cache
def installed_environment() -> InstalledPackages:
    """Return the environment at the first call. A process keeps the packages that it has imported."""
    return read_environment(sys.path)


def read_environment(paths: Iterable[str]) -> InstalledPackages:
    """Read the metadata directly, because `importlib.metadata` needs a second to map packages to distributions."""
    versions = {PYTHON: f"{sys.version_info.major}.{sys.version_info.minor}"}
    distributions: dict[str, tuple[Path, Collection[str]]] = {}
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
            distributions.setdefault(name, (directory, packages))
            for package in packages:  # distributions may share a namespace package
                found[package] = f"{found[package]}, {match[2]}" if package in found else match[2]
        for name in names if path.name in SITE_DIRECTORIES else ():
            if (package := name.removesuffix(".py")).isidentifier() and package not in found and package[:2] != "__":
                files = sorted((path / name).rglob("*.py")) if package == name else [path / name]
                if files:
                    found[package] = f"source {_hash(_read(file).encode() for file in files).hex()}"
        versions = found | versions
    return InstalledPackages({name: versions[name] for name in sorted(versions.keys() - _NODE_PACKAGES)}, distributions)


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


class UsedPackages:
    """Finds the packages that a class's code names, that its state and arguments contain, or that it has imported.

    Imports alone do not tell, because Ray loads NumPy and others into every worker.
    """

    def __init__(self) -> None:
        self._preloaded = set(map(_package_of, list(sys.modules)))
        self._key: object = None
        self._packages: set[str] = set()

    def of(self, loaded: LoadedClass, environment: InstalledPackages) -> set[str]:
        """Return Python, the packages and their dependencies, except those that are stored with the class."""
        if self._key != (key := (loaded.cls, len(sys.modules), len(unpickled_modules))):
            sources = {} if loaded.names.overlay is None else loaded.names.overlay.sources
            modules = [*unpickled_modules, *_modules_in_code([loaded.cls, *loaded.names.values()], environment)]
            for name, source in sources.items():
                if _package_of(name) not in _NODE_PACKAGES:
                    modules += modules_imported_by(source.text or "", name, package=source.package)
            imported = set(map(_package_of, list(sys.modules))) - self._preloaded
            used = {PYTHON, *imported, *map(_package_of, modules)}.difference(map(_package_of, sources))
            self._key, self._packages = key, environment.with_dependencies(used)
        return self._packages


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _modules_in_code(values: list[Any], environment: InstalledPackages) -> Iterator[str]:
    """Yield the modules that the user's classes and functions refer to, directly or through each other."""
    libraries, seen = {*environment.versions, *sys.stdlib_module_names, *_NODE_PACKAGES}, set[int]()
    for value in values:  # grows during iteration, and keeps the IDs in use
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, ModuleType):
            yield value.__name__
        elif isinstance(value, (type, FunctionType)):
            yield (module := str(value.__module__))
            if _package_of(module) in libraries:
                continue
            if isinstance(value, type):
                values += [*value.__bases__, *vars(value).values()]
                continue
            values += [used_globals(value), closure_values(value), value.__defaults__, value.__kwdefaults__]
            for code in nested_code_objects(value.__code__):
                yield from (each.argval for each in dis.get_instructions(code) if each.opname == "IMPORT_NAME")
        elif type(value) in (dict, list, tuple):
            values += value.values() if type(value) is dict else value
        elif isinstance(value, (partial, MethodType)):
            values.append(value.func if isinstance(value, partial) else value.__self__)
        else:
            values.append(type(value))
            with suppress(Exception):  # an object's own ``__getattr__`` may raise anything
                values += underlying_functions(value)

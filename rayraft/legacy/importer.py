"""Import each moved module under its old name, and make its current name an alias.

New pickles then have the same bytes and digests as old ones, and older nodes can load them during a rolling upgrade.
Python's import lock for the old name guards the one execution of the file, whichever name a thread asks for.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import ModuleType

from rayraft.legacy.module_names import MERGED, MOVED, REMOVED_PACKAGES, RENAMED_PACKAGES

_PREFIX = "rayraft."
_PACKAGE_DIRECTORY = os.path.dirname(os.path.dirname(__file__))
_ALIASES = MERGED | {current: old for old, current in MOVED.items()}


def install_old_names() -> None:
    """Serve the old names from now on. This must precede the first import of a moved module."""
    sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        relative = name.removeprefix(_PREFIX)
        if relative in MOVED:
            return spec_from_file_location(name, _file_of(MOVED[relative]))
        if target_name := _target_of(relative):
            file = _file_of(MOVED.get(target_name, target_name))
            return spec_from_file_location(name, file, loader=_AliasLoader(name, file))
        return ModuleSpec(name, None, is_package=True) if relative in REMOVED_PACKAGES else None


class _AliasLoader(SourceFileLoader):
    """Returns the module of another name. It knows the file only so that ``python -m`` works."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(f"{_PREFIX}{_target_of(spec.name.removeprefix(_PREFIX))}")
        self._original_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._original_spec  # the import system has replaced it with that of the alias


def _target_of(alias: str) -> str | None:
    for old, current in RENAMED_PACKAGES.items():
        if alias.startswith(f"{old}.") and os.path.exists(_file_of(renamed := current + alias.removeprefix(old))):
            return renamed
    return _ALIASES.get(alias)


def _file_of(module: str) -> str:
    return os.path.join(_PACKAGE_DIRECTORY, *module.split(".")) + ".py"

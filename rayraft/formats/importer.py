"""Make the module names in `rayraft.formats.stored_names` importable.

A table in one unpickler would not do: stored source imports these names, and Ray and `pickle.loads` load stored
pickles too.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

from rayraft.formats.stored_names import current_name, is_removed_package, is_stored_module

# Stored snapshots look this module up in `sys.modules` without importing it. If it were missing, they would silently
# load copies in place of sentinels and of the object itself, and drop the attributes of a `KeyValue` subclass.
_ALWAYS_PRESENT = "rayraft.machine.fidelity.identity"


def install_stored_names() -> None:
    importer = _StoredNameImporter()
    sys.meta_path.append(importer)
    module = module_from_spec(ModuleSpec(_ALWAYS_PRESENT, None))
    importer.exec_module(module)
    sys.modules[_ALWAYS_PRESENT] = module


class _StoredNameImporter:
    """Imports a stored name as a module that has no code, and gets each attribute from where it is defined now."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if is_removed_package(name):
            return ModuleSpec(name, None, is_package=True)
        if is_stored_module(name):
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary, empty module."""

    def exec_module(self, module: ModuleType) -> None:
        def forward(name: str) -> Any:
            if name.startswith("__"):  # tools probe every module for such names, which must not import anything
                raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
            current_module, attribute = current_name(module.__name__, name)
            value = getattr(import_module(current_module), attribute)
            setattr(module, name, value)
            return value

        vars(module)["__getattr__"] = forward

"""Lazy imports, which let a client outside the cluster run without Ray and RocksDB.

Some modules install hooks when they are imported, and some processes must not import late. So:

1. A process that imported Ray before rayraft loads everything in `import rayraft`. That includes every Ray worker, so
   a node imports nothing while it applies a command or after it forks.
2. A process that imports Ray later loads everything when it next resolves a public name, or needs a hook that the Ray
   side installs (`load_if_ray_is_imported`).
3. Every module that needs no Ray is loaded before stored source replaces the built-in classes, so that none of them
   binds names from another version (`load_available`).
4. On Windows, the modules that need Ray are never loaded, even if the application imports Ray.
"""

import sys
import time
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from rayraft.formats.api_names import CURRENT_FUNCTION_NAMES
from rayraft.util.locks import new_rlock
from rayraft.util.per_process import PerProcess

IMPORT_TIME = time.time()  # when this process first imported rayraft

_MODULES_THAT_IMPORT_RAY = (
    "rayraft.ray.admin.cluster",
    "rayraft.front_actor.actor",
    "rayraft.ray.startup.restore",
    "rayraft.ray.startup.start",
    "rayraft.ray.task_keys",
    "rayraft.durable_actors.decorator",
)
_is_fully_loaded = False
_ray_import_lock = PerProcess(new_rlock)


def add_lazy_attributes(package: str, module_by_name: Mapping[str, str] | None = None) -> None:
    """Make a package import its submodules, and these names, on first use. Type checkers still reject unknown names."""
    scope, table = vars(sys.modules[package]), module_by_name or {}

    def get(name: str) -> Any:
        if name in table:
            if table[name] in _MODULES_THAT_IMPORT_RAY:
                if sys.platform == "win32":
                    from rayraft.util.portability import UnavailableOnWindows

                    return scope.setdefault(name, UnavailableOnWindows(name, (), {"__module__": package}))
                import_ray()
            value = scope[name] = getattr(import_module(table[name]), name)
            if package == "rayraft":
                load_if_ray_is_imported()
            return value
        if package == "rayraft" and name in CURRENT_FUNCTION_NAMES:
            return getattr(sys.modules[package], CURRENT_FUNCTION_NAMES[name])
        if name.isidentifier() and not name.startswith("_"):
            submodule = f"{package}.{name}"
            if submodule in sys.modules or find_spec(submodule) is not None:
                module = import_module(submodule)
                if hasattr(module, "__path__") and "__getattr__" not in vars(module):
                    add_lazy_attributes(submodule)
                return module
        raise AttributeError(f"module {package!r} has no attribute {name!r}", name=name, obj=sys.modules[package])

    scope.update(__getattr__=get, __dir__=lambda: sorted({*scope, *table}))


def import_ray() -> None:
    """Import Ray, but keep the exception hook and the log level that the application has set by now."""
    import logging  # slow to import, and Ray needs it anyway

    with _ray_import_lock():
        if "ray" not in sys.modules:
            hook, level = sys.excepthook, logging.getLogger("ray").level
            import_module("ray")
            sys.excepthook = hook
            if level != logging.NOTSET:
                logging.getLogger("ray").setLevel(level)


def load_if_ray_is_imported() -> None:
    """Call `load_everything` if the process has imported Ray. Until then, no Ray object or connection can exist."""
    if not _is_fully_loaded and sys.modules.get("ray") is not None and sys.platform != "win32":
        load_everything()


def load_everything() -> None:
    """Import all modules behind the public API, with Ray and RocksDB, and bind the public names."""
    global _is_fully_loaded
    with import_module("rayraft.ray.process.priority").raylet_priority():
        _bind_public_names(with_ray=True)
        import_module("rayraft.workflows.on_ray.workers")  # installs the workflow backend
        for reader in ("enum_names", "older_classes", "older_functions"):  # a command may meet older data
            import_module(f"rayraft.formats.{reader}")
    _is_fully_loaded = True


def load_available() -> None:
    """Import the modules behind the public API, except for those that would be the first to import Ray."""
    load_if_ray_is_imported()
    if not _is_fully_loaded:
        _bind_public_names(with_ray=False)


def _bind_public_names(*, with_ray: bool) -> None:
    scope = vars(sys.modules["rayraft"])
    for name, module in scope["_MODULE_BY_NAME"].items():
        if name not in scope and (with_ray or not module.startswith(("rayraft.ray.", *_MODULES_THAT_IMPORT_RAY))):
            scope[name] = getattr(import_module(module), name)

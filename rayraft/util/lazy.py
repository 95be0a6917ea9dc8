"""Lazy imports, which let a Ray task load only the client, and a client outside the cluster run without Ray.

Some modules install hooks when they are imported, and some processes must not import late. So:

1. A process that has imported Ray loads `_RAY_HOOK_MODULES`, which are part of the client: in `import rayraft`, or if
   Ray comes later, when it next resolves a public name or needs one of the hooks (`install_ray_hooks`).
2. rayraft's own actors and workflow tasks begin with `load_everything`. So a node imports nothing while it applies a
   command or after it forks, and no actor mixes two versions if rayraft is upgraded on disk. A process also loads
   everything when it resolves a name of `_SERVER_MODULES`, or needs the admin interface or the workflow backend.
3. Every module that needs no Ray is loaded before stored source replaces the built-in classes, so that none of them
   binds names from another version (`load_available`).
4. On Windows, the modules that need Ray are never loaded, even if the application imports Ray.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from rayraft.formats.api_names import CURRENT_FUNCTION_NAMES
from rayraft.util.per_process import PerProcess

IMPORT_TIME = time.time()  # when this process first imported rayraft

_SERVER_MODULES = (
    "rayraft.ray.admin.cluster",
    "rayraft.ray.front_actor",
    "rayraft.ray.startup.restore",
    "rayraft.ray.startup.start",
    "rayraft.ray.durable.decorator",
)
_UNNAMED_SERVER_MODULES = (  # no public name imports them
    "rayraft.ray.process.hosting.host",  # and with it, the node
    "rayraft.ray.workflows.workers",  # installs the workflow backend
    "rayraft.storage.recovery",
)
_MODULES_THAT_IMPORT_RAY = (*_SERVER_MODULES, "rayraft.ray.task_keys")
_RAY_HOOK_MODULES = ("rayraft.client.process.process_exit", "rayraft.ray.client.values", "rayraft.ray.task_keys")
_has_ray_hooks = _is_fully_loaded = False
_ray_import_lock = PerProcess(threading.RLock)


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
            if table[name] in _SERVER_MODULES:
                load_everything()
            elif package == "rayraft":
                install_ray_hooks()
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


def _has_ray() -> bool:
    """Until the process has imported Ray, no Ray object or connection can exist."""
    return sys.modules.get("ray") is not None and sys.platform != "win32"


def install_ray_hooks() -> None:
    """Make the client handle Ray's objects and task IDs, if the process has imported Ray."""
    global _has_ray_hooks
    if not _has_ray_hooks and _has_ray():
        import_module("rayraft.ray.process.priority").import_at_raylet_priority()
        for module in _RAY_HOOK_MODULES:
            import_module(module)
        guard = import_module("rayraft.util.version_guard").VersionGuard(lambda: _is_fully_loaded)
        sys.meta_path.insert(0, guard)
        _has_ray_hooks = True


def load_if_ray_is_imported() -> None:
    """Call `load_everything` if the process has imported Ray."""
    if not _is_fully_loaded and _has_ray():
        load_everything()


def load_everything() -> None:
    """Import all modules behind the public API, with Ray and RocksDB, and bind the public names."""
    global _is_fully_loaded
    if not _is_fully_loaded:
        import_module("ray")
        install_ray_hooks()
        _bind_public_names(with_ray=True)
        for module in _UNNAMED_SERVER_MODULES:
            import_module(module)
        _is_fully_loaded = True


def load_available() -> None:
    """Import the modules behind the public API, except for those that would be the first to import Ray."""
    load_if_ray_is_imported()
    if not _is_fully_loaded:
        _bind_public_names(with_ray=False)


def _bind_public_names(*, with_ray: bool) -> None:
    scope = vars(sys.modules["rayraft"])
    for name, module in scope["_MODULE_BY_NAME"].items():
        if name not in scope and (with_ray or not module.startswith("rayraft.ray.")):
            scope[name] = getattr(import_module(module), name)

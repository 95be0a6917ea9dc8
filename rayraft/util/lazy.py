"""Lazy imports: a process loads the parts of rayraft that it uses, and all from the version that it started with.

Some modules install hooks when they are imported, and the installed files may be upgraded under a running process. So:

1. A process that has imported Ray loads the core: in `import rayraft`, or else when it next resolves a public name or
   needs a hook of the Ray side (`load_if_ray_is_imported`). A Ray worker at first loads only what the calls of a passed
   handle need. rayraft's own actors and the admin interface then call `load_core`.
2. A feature loads when one of its public names is resolved, or when the core calls `rayraft.util.hooks`.
3. Any later import is refused once another version is installed (`rayraft.util.version_guard`).
4. Whatever imports a built-in class is loaded before stored source replaces that class, so that none of it binds names
   from another version (`load_available`).
5. On Windows, the modules that need Ray are never loaded, even if the application imports Ray.
"""

import gc
import sys
import time
from collections.abc import Iterable, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from rayraft.formats.api_names import CURRENT_FUNCTION_NAMES
from rayraft.util.locks import new_rlock
from rayraft.util.per_process import PerProcess

IMPORT_TIME = time.time()  # when this process first imported rayraft

_ABOVE_THE_CORE = ("bench", "coordination", "durable_actors", "front_actor", "workflows")  # those with public names
_MODULES_THAT_IMPORT_RAY = (
    "rayraft.ray.admin.cluster",
    "rayraft.front_actor.actor",
    "rayraft.ray.startup.restore",
    "rayraft.ray.startup.start",
    "rayraft.ray.task_keys",
    "rayraft.durable_actors.decorator",
)
_CLIENT_MODULES = (
    "rayraft.ray.client.passed",
    "rayraft.ray.client.values",
    "rayraft.ray.node",  # Ray loads an actor's class when it looks the actor up
    "rayraft.ray.task_keys",
    *(f"rayraft.machine.formats.{reader}" for reader in ("enum_names", "older_classes", "older_functions")),
)
_loaded: set[str] = set()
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


def _has_ray() -> bool:
    """Return whether the process has imported Ray. Until then, no Ray object or connection can exist."""
    return sys.modules.get("ray") is not None and sys.platform != "win32"


def load_if_ray_is_imported() -> None:
    """Load the client with its hooks for Ray's objects and tasks and, unless this is a Ray worker, the core."""
    if "client" not in _loaded and _has_ray():
        if import_module("rayraft.ray.private").is_ray_worker():
            _import_all(_CLIENT_MODULES)
        else:
            load_core()
        _loaded.add("client")


def load_core() -> None:
    """Import everything but the features, with Ray and RocksDB, and bind its public names."""
    if "core" not in _loaded:
        _import_all([*_CLIENT_MODULES, *_public_names("core").values()])
        _bind_public_names("core")
        _loaded.add("core")


def load_workflows() -> None:
    """Import all that a run may use, which includes `rayraft.coordination`, and bind its public names."""
    part = "workflows on Ray" if _has_ray() else "workflows"
    if part not in _loaded:
        _bind_public_names("coordination")
        _bind_public_names("workflows")
        if _has_ray():
            load_core()
            _import_all(["rayraft.workflows.on_ray.workers"])  # installs the backend
        _loaded.add(part)


def load_available(*, with_features: bool) -> None:
    """Import the core, and optionally all that uses `Coordinator`, except for what would be the first to import Ray."""
    if _has_ray():
        load_core()
    else:
        _bind_public_names("core", without=("rayraft.ray.",))
    if with_features:
        load_workflows()


def _import_all(modules: Iterable[str]) -> None:
    collects = gc.isenabled()
    gc.disable()  # collections would find nothing, and add a quarter to the time
    try:
        with import_module("rayraft.ray.process.priority").raylet_priority():
            for module in modules:
                import_module(module)
    finally:
        if collects:
            gc.enable()


def _part_of(module: str) -> str:
    package = module.split(".")[1]
    return package if package in _ABOVE_THE_CORE else "core"


def _public_names(part: str) -> dict[str, str]:
    table = vars(sys.modules["rayraft"])["_MODULE_BY_NAME"]
    return {name: module for name, module in table.items() if _part_of(module) == part}


def _bind_public_names(part: str, without: tuple[str, ...] = ()) -> None:
    scope = vars(sys.modules["rayraft"])
    for name, module in _public_names(part).items():
        if name not in scope and not module.startswith(without):
            scope[name] = getattr(import_module(module), name)

"""How the core reaches the features that are built on it, without importing them before they are needed."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from rayraft.util.lazy import load_workflows

# `rayraft.coordination` adds a function that releases this process's locks and jobs. Its argument selects the handles.
holding_releasers: list[Callable[[Callable[[Any], bool]], None]] = []


def gateway_client() -> Any:
    """Return the module with `connect_to_url`."""
    return import_module("rayraft.gateway.handles")


def workflow_workers() -> Any:
    """Return the module with `resume_workers`, for `start`, and `WorkflowActorReconciler`, for the supervisor."""
    load_workflows()
    return import_module("rayraft.workflows.on_ray.workers")


def backup_reader() -> Any:
    """Return the module that loads a backup for `rayraft.peek`. It imports RocksDB, which a client does not need."""
    return import_module("rayraft.connecting.backup_reader")

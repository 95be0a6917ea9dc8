"""Halves the start-up cost of Ray's processes in tests. A test's own program keeps its usual imports.

Every node is a new worker, and Ray has each worker import packages that no node uses. If Ray moves these imports, the
tests only get slower. A test of a worker's imports sets ``UNMODIFIED_WORKER`` in the runtime environment.
"""

import gc
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType


def defer_import(name: str) -> None:
    """Make ``import name`` free, and import the package when one of its attributes is first used."""
    if (spec := find_spec(name)) is None:
        return

    def load(attribute: str) -> object:
        if attribute.startswith("__") and attribute not in ("__path__", "__version__"):
            raise AttributeError(attribute)  # `inspect` probes every module
        if sys.modules.get(name) is placeholder:
            sys.modules.pop(name, None)
        return getattr(import_module(name), attribute)

    placeholder = sys.modules[name] = ModuleType(name)
    vars(placeholder).update(__spec__=spec, __getattr__=load)


def is_started_by_ray() -> bool:
    """Return whether this is one of Ray's scripts, its command, or the fork server of a host of shards."""
    markers = "/site-packages/ray/", "/bin/ray ", " ray.scripts.scripts ", " multiprocessing.forkserver "
    return any(marker in " ".join(sys.orig_argv[:4]) for marker in markers)


def skip_worker_setup() -> None:
    """Become the worker at once if its runtime environment only sets variables, as a node's does.

    Ray's `setup_worker.py` would import all of Ray to set them, and then replace itself with the worker.
    """
    import json

    options, arguments = {}, []
    for argument in sys.argv[1:]:
        name, _, value = argument.partition("=")
        if name in ("--serialized-runtime-env-context", "--language"):
            options[name] = value
        else:
            arguments.append(argument)
    context = json.loads(options.get("--serialized-runtime-env-context", "{}"))
    python, variables = context.pop("py_executable", None), context.pop("env_vars", {})
    needs_ray = any(context.values()) or any("$" in value for value in variables.values())
    if options.get("--language") == "PYTHON" and python == sys.executable and not needs_ray:
        os.execve(python, [python, *arguments], os.environ | variables)


def may_fork() -> bool:
    """Return whether this worker may be forked. ``WORKER_FORKS`` is the directory of the servers' sockets."""
    directory = os.environ.get("WORKER_FORKS")
    if directory is None or "UNMODIFIED_WORKER" in os.environ:
        return False
    return not os.path.exists(f"{directory}/paused")


if sys.argv[0].endswith("/ray/_private/workers/setup_worker.py"):
    skip_worker_setup()
if sys.argv[0].endswith("/ray/_private/workers/default_worker.py") and may_fork():
    from worker_forks import stand_in_for_worker

    stand_in_for_worker(os.environ["WORKER_FORKS"])
if "WITHOUT_RAY_DASHBOARD" in os.environ:
    sys.modules["ray.dashboard.optional_deps"] = None  # Ray then starts its agents as it does without `ray[default]`
if is_started_by_ray() and "UNMODIFIED_WORKER" not in os.environ:
    # It imports pydantic, Starlette, PyArrow and NumPy if they are installed, to register serializers for them.
    addons = sys.modules["ray.util.serialization_addons"] = ModuleType("ray.util.serialization_addons")
    vars(addons)["apply"] = lambda context: None
    sys.modules["ray.serve.scripts"] = None  # `ray start` would import all of Ray Serve and pandas for `ray serve`
    defer_import("requests")
    defer_import("wcwidth")
    gc.set_threshold(500_000)  # imports make no garbage, and a node sets its own threshold

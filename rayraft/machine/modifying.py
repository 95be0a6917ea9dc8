"""A node's side of `rayraft.modify`."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from rayraft.errors import BadCall
from rayraft.machine.ambient.sources import redirect_sources
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.coroutines import synchronous
from rayraft.machine.instance import Instance
from rayraft.machine.paused_runs import is_coordinator
from rayraft.machine.pickling.unpickling import unpickled_globals
from rayraft.machine.sharding.isolation.calls import KeyIsolation
from rayraft.machine.sharding.routes import MODIFY_COMMAND, MODIFY_ROUTE

LIST_CODE_QUERY: Final = "rayraft.modify.code"  # returns the result of `list_code`
KEY_NEEDED: Final = (
    "this object is sharded, so modify needs a key, which selects the shard and the rows that the function may "
    "change. The call had no effect. Write rayraft.modify(handle, function, key=...), once for each key"
)


def list_code(instance: Instance) -> list[str]:
    """Return the modules that the group stores, and as ``module:name`` the other classes that it uses by name."""
    if is_coordinator(instance.cls):
        raise BadCall("modify does not work on a Coordinator. Use `rayraft locks`, `rayraft jobs` or `rayraft flows`")
    overlay = instance.loaded_class.names.overlay
    stored_modules = [] if overlay is None else [*overlay.sources]
    return stored_modules + [f"{module}:{name}" for module, name in unpickled_globals.copy()]


def modify_object(instance: Instance, name: str, key: Any, function: Callable[..., Any], *args: Any) -> Any:
    """Run ``function(object, *args)`` as an atomic command. ``name`` is the function's, for readers of the log."""
    if instance.is_built_in:  # so far, this process has run no code of a user's
        redirect_sources()
        APPLY_CONTEXT.thread = threading.get_ident()
    run = partial(synchronous(function), instance.obj, *args)
    if instance.services.shard.owns_every_key:
        return instance.atomically(run)
    if key is None:
        raise BadCall(KEY_NEEDED)
    isolation = KeyIsolation(instance.services, instance.obj)
    isolated = partial(isolation.run_command, MODIFY_COMMAND, lambda name, key: run(), MODIFY_ROUTE, False, name, key)
    return instance.atomically(isolated)

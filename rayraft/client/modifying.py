"""Change the state of an object without writing a command for it."""

from collections.abc import Callable, Container
from functools import partial
from types import ModuleType
from typing import Any

from rayraft.client.handle import Handle, Method, with_default_options
from rayraft.client.interception import not_in_workflows
from rayraft.errors import BadCall
from rayraft.machine.code.modules import is_user_module
from rayraft.machine.modifying import KEY_NEEDED, LIST_CODE_QUERY
from rayraft.machine.pickling.by_value import SENT_BY_VALUE
from rayraft.machine.sharding.routes import MODIFY_COMMAND

OLD_NODES_MESSAGE = (
    "modify needs rayraft 4.0 or later on every node, so this call had no effect. Upgrade the nodes with "
    "`rayraft restart NAME`, and start or remove any that has been down since the upgrade"
)


@not_in_workflows
def modify(handle: Any, function: Callable[..., Any], /, *args: Any, key: str | bytes | int | None = None) -> Any:
    """Run ``function(object, *args)`` on every replica as one atomic command, and return its result.

    If the function raises, its changes are undone. The rules for commands apply, and so do the handle's options, such
    as an idempotency key or a fence. The log stores the function with copies of the globals that it uses, so the nodes
    need not have its module. Like any atomic command, it first copies the state, except for the rows of a `DiskDict`.

    Args:
        key: For a sharded object, which needs it: the key whose rows the function may change.

    Raises:
        BadCall: A sharded object got no key, a node runs a version before 4.0, or the object is a `Coordinator`.
    """
    if not isinstance(handle, Handle):
        raise BadCall(f"modify needs a handle from rayraft.start or rayraft.connect, not a {type(handle).__name__}")
    if not callable(function):
        raise BadCall(f"modify needs a function of the object, such as lambda state: state.clear(), not {function!r}")
    first, *others = handle._shards()
    if key is None and others:
        raise BadCall(KEY_NEEDED)
    target = first if key is None else handle
    name = getattr(function, "__qualname__", type(function).__name__)
    try:
        known = Method(with_default_options(first), LIST_CODE_QUERY, is_command=False)()
        with SENT_BY_VALUE.set(partial(_must_be_sent, function, set(known))):
            return target._method(MODIFY_COMMAND)(name, key, function, *args)
    except BadCall as error:
        if f"has no command or query '{MODIFY_COMMAND}" in str(error):  # the reply of older nodes, and older rules
            raise BadCall(OLD_NODES_MESSAGE) from None
        raise


def _must_be_sent(function: Callable[..., Any], known: Container[str], code: Any) -> bool:
    """Return whether a module, class or function is the caller's own, which a replay may be unable to import."""
    module = code.__name__ if isinstance(code, ModuleType) else code.__module__
    is_known_class = isinstance(code, type) and f"{module}:{code.__qualname__}" in known
    is_known = code is not function and (module in known or is_known_class)
    return not is_known and isinstance(module, str) and is_user_module(module)

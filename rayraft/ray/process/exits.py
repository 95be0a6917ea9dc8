"""Keep the user's code from ending a node's process in a way that crash detection misses.

A poison command is recognized because the process dies while the command runs (`rayraft.storage.crash_marker`). An exit
that comes after the command has returned is blamed on nothing, so every replay would end the node again. Such exits are
therefore refused, or made immediate.
"""

import functools
import signal
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import ray

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.wire.requests import EXIT_RULES
from rayraft.ray.private import actor_exit_error, actor_id
from rayraft.util.linux import set_signal_handler

Function = Callable[..., Any]


def guard_process_exits(own_actor: str | None) -> None:
    """Call this once, before the node loads its class. ``own_actor`` is its actor's ID, or None for a hosted node."""
    set_signal_handler(signal.SIGTERM, signal.SIG_DFL)  # Ray's handler exits later, on the main thread
    replace_in_modules(refusing_functions(own_actor))


def refusing_functions(own_actor: str | None) -> dict[Function, Function]:
    """Map each of Ray's functions that can end this process to a replacement that does not.

    In a command from before `EXIT_RULES`, each returns or raises what Ray's own did, so that the log replays unchanged.
    """
    ray_exit_actor = ray.actor.exit_actor
    ray_kill = ray.kill

    @functools.wraps(ray_exit_actor)
    def exit_actor() -> None:
        if not _is_in_older_command():
            raise _refusal("ray.actor.exit_actor()")
        if own_actor is None:
            ray_exit_actor()  # raises TypeError outside an actor
        raise actor_exit_error()

    @functools.wraps(ray_kill)
    def kill(actor: Any, **options: Any) -> None:
        is_own_actor = isinstance(actor, ray.actor.ActorHandle) and actor_id(actor).hex() == own_actor
        if not is_own_actor:
            ray_kill(actor, **options)
        elif not _is_in_older_command():
            raise _refusal("ray.kill() of the current actor")

    @functools.wraps(ray.shutdown)
    def shutdown(*args: Any, **kwargs: Any) -> None:
        if not _is_in_older_command():
            raise _refusal("ray.shutdown()")

    return {ray_exit_actor: exit_actor, ray_kill: kill, ray.shutdown: shutdown}


def replace_in_modules(replacements: dict[Function, Function]) -> None:
    """Rebind every global that refers to one of the functions, because a reused worker may have imported the user's."""
    by_id = {id(function): replacement for function, replacement in replacements.items()}
    for module in list(sys.modules.values()):
        if type(module) is not ModuleType:  # reading a lazy module would load it
            continue
        names = vars(module)
        for name, value in list(names.items()):
            if id(value) in by_id:
                names[name] = by_id[id(value)]


def _is_in_older_command() -> bool:
    return APPLY_CONTEXT.is_in_command() and APPLY_CONTEXT.predates(EXIT_RULES)


def _refusal(call: str) -> BadCall:
    # Sessions store this text in the replicated state, so it must be identical in every version.
    return BadCall(
        f"{call} is not allowed in a replicated object, because it would end the group's nodes. Remove the call. To "
        "stop the group and keep its data, call handle.cluster.shutdown() in a client"
    )

"""Check that a handle leads to a `rayraft.Coordinator` that has all the methods which this client calls."""

from typing import Final

from rayraft.client.handle import Handle, add_methods, client_of, supports, supports_query, timeout_of
from rayraft.errors import BadCall, WrongVersion
from rayraft.machine.api.decorators import command_flags, marked_methods
from rayraft.machine.calls import encode_call
from rayraft.machine.coordination.coordinator import Coordinator

# The newest command that this client requires. Given no tickets, it does nothing.
REQUIRED_COMMAND: Final = "finish_batch"
# The methods that a coordinator stored by 2.0.0 lacks. This client works without them.
OPTIONAL_METHODS: Final = frozenset({"tick_code"})


def is_coordinator(handle: Handle) -> bool:
    """Return whether the group runs any version of the coordinator, or a subclass."""
    return supports(handle, "acquire") and supports_query(handle, "overview")


def is_current_coordinator(handle: Handle) -> bool:
    """Return whether the handle is known to pass `check_coordinator`. This does not contact the group."""
    return supports(handle, REQUIRED_COMMAND)


def check_coordinator(handle: Handle) -> Handle:
    """Return the handle. Raise BadCall if it is not that of a coordinator, or WrongVersion if that needs an upgrade."""
    is_single_group = handle.__class__ is Handle
    if is_single_group and is_current_coordinator(handle):
        return handle
    if not is_single_group or not is_coordinator(handle):
        raise BadCall(
            f"the first argument must be the handle of a rayraft.Coordinator, not {handle!r}: start one for all your "
            'locks and queues with rayraft.start(rayraft.Coordinator, name="coord", data_dir=...)'
        )
    # A handle can be older than the group's upgrade, for example if a workflow run has stored it.
    if not _accepts_required_command(handle):
        raise WrongVersion(
            f"{handle.name!r} runs a version of rayraft.Coordinator that is too old for this client. Upgrade it with "
            f"`rayraft restart {handle.name}`, or if it runs your subclass, with "
            f"`rayraft upgrade {handle.name} MODULE:CLASS`"
        )
    methods = command_flags(marked_methods(Coordinator))
    add_methods(handle, {name: is_command for name, is_command in methods.items() if name not in OPTIONAL_METHODS})
    return handle


def _accepts_required_command(handle: Handle) -> bool:
    call = encode_call(REQUIRED_COMMAND, ([],), {})
    seconds = timeout_of(handle)
    try:
        client_of(handle).command(call, seconds).result(seconds)
    except BadCall:
        return False
    return True

"""List and delete the states in a store, from outside of their actors."""

from typing import NamedTuple

import msgspec

from rayraft.client.handle import Handle
from rayraft.durable_actors import layout

PAGE_KEYS = 64  # a scan returns their values too


class StateInfo(NamedTuple):
    identity: str
    size: int  # in bytes
    saved_at: float | None  # wall time; None in format 1, and before the first save
    owner: str  # a description of the last actor; empty before the first save


def list_states(handle: Handle) -> list[StateInfo]:
    """Return the states in order of identity. The search goes backwards, because an actor's first keys are blocks."""
    states = []
    end = layout.KEY_PREFIX + "|"  # follows the opening brace
    while last := handle.scan_range(layout.KEY_PREFIX + "{", end, 1, True):
        end = last[0][0]
        identity = layout.identity_of(end)
        if identity is not None:
            end = layout.prefix_of(identity)
            states.append(_describe(handle, identity))
    return sorted(states)


def _describe(handle: Handle, identity: str) -> StateInfo:
    prefix = layout.prefix_of(identity)
    text = handle.get(prefix + layout.OWNER_KEY)
    owner = "" if text is None else msgspec.json.decode(text, type=layout.Owner).description
    for _, value in handle.scan(prefix + layout.MARK_PREFIX, 1):
        summary = msgspec.msgpack.decode(value, type=layout.Summary)
        return StateInfo(identity, summary.size, summary.saved_at, owner)
    return StateInfo(identity, len(handle.get(prefix + layout.STATE_KEY, b"")), None, owner)


def delete_state(handle: Handle, identity: str) -> bool:
    """Delete an actor's state, and return whether it had any keys. An actor that still runs answers no more calls.

    The state goes in one step, and then its blocks. If a new actor starts meanwhile, it deletes the rest of those.
    """
    prefix = layout.prefix_of(identity)
    if not handle.scan(prefix, 1):
        return False
    guards = [prefix + layout.OWNER_KEY, prefix + layout.STARTING_KEY]
    handle.version(guards[0])  # enables versions
    # A busy actor would replace its mark faster than it can be read and deleted. This makes its commits wait.
    deleter = layout.Owner("", "", "a command that deletes it")
    handle.put(guards[1], msgspec.json.encode(deleter).decode(), owned=True)
    while True:
        found = handle.read(guards)
        versions = {key: found[key][1] if key in found else 0 for key in guards}
        small_keys = [key for key, _ in handle.scan(prefix, None, prefix + layout.SMALL_KEYS_START)]
        marks = [key for key in small_keys if key.startswith(prefix + layout.MARK_PREFIX)]
        if handle.commit(versions, {prefix + layout.MARK_PREFIX: marks}, {}, small_keys):
            break
    while page := handle.scan(prefix, PAGE_KEYS):
        if not handle.commit(dict.fromkeys(guards, 0), {}, {}, [key for key, _ in page]):
            break
    return True

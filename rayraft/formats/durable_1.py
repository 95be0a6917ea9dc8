"""Format 1 of a durable actor's keys: the state is one pickle, and the owner lists the actors that it has replaced.

The first commit of a newer actor converts the keys. It deletes `STATE_KEY`, so that older code goes on to read the
owner, and refuses its format.
"""

from __future__ import annotations

import msgspec

STATE_KEY = "state"


class _Owner(msgspec.Struct):
    replaced: list[str] = []


def replaced_actors(owner: str) -> list[str]:
    """Return the actors that an owner's JSON lists. A later format lists none."""
    return msgspec.json.decode(owner, type=_Owner).replaced

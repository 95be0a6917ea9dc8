"""Format 1 of a durable actor's keys: the owner lists the actors that it has replaced.

Its state is always one pickle, which format 2 reads as it does a small state. The first commit converts the keys.
"""

import msgspec


class _Owner(msgspec.Struct):
    replaced: list[str] = []


def replaced_actors(owner: str) -> list[str]:
    """Return the actors that an owner's JSON lists. A later format lists none."""
    return msgspec.json.decode(owner, type=_Owner).replaced

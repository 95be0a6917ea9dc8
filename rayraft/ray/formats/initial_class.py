"""Resume nodes that were bootstrapped by a version that did not store the initial class.

They replay their logs with the class passed to `start`. Their identities at most describe the initial one.
"""

from collections.abc import Sequence

from rayraft.errors import BadConfiguration
from rayraft.machine.code.classes import (
    PYTHON_VERSION,
    read_attached_sources,
    with_attached_sources,
)
from rayraft.machine.code.fingerprint import code_digest
from rayraft.machine.code.modules import legacy_keyvalue_sources, unpack_sources
from rayraft.ray.startup.initial_class import attach_module_sources, open_initial_class, wrong_class_error
from rayraft.storage.guards.identity import FoundingClass, Identity


def guess_initial_class(given: bytes, identity: Identity) -> tuple[bytes, bool]:
    """Return the class to run for a group bootstrapped by a version that did not store its class.

    The result is ``given``, the class passed to `start`, with that version's `rayraft.KeyValue`. Also return whether it
    is known to be the initial class.
    """
    given = attach_module_sources(given)
    attached = read_attached_sources(given)
    assert attached is not None
    given = with_attached_sources(given, unpack_sources(attached.sources) | legacy_keyvalue_sources())
    founding = identity.founding
    if founding is None or founding.python != PYTHON_VERSION or not founding.code:
        return given, False
    cls, *_ = open_initial_class(given)
    return given, (cls.__name__, code_digest(cls)) == (founding.name, founding.code)


def may_replay_with(
    group: str, given: FoundingClass, recorded: Sequence[FoundingClass], *, accepts_edits: bool
) -> bool:
    """Return whether the nodes that have no stored class, if any, may replay their logs with ``given``.

    They may not if ``given`` is edited and another node has stored the class. Raises BadConfiguration if ``given``
    lacks a command that may be in their logs, or if `code_digest` shows an edit and the caller has not accepted it.
    """
    if any(known.kept for known in recorded) and any(not known.kept and known.code != given.code for known in recorded):
        return False
    for known in recorded:
        if not known.kept and {*known.commands} - {*given.commands}:
            raise wrong_class_error(group, known, given)
    for known in recorded:
        if known.kept or known.python != given.python or "" in (known.code, given.code):
            continue
        if known.code != given.code and not accepts_edits:
            raise BadConfiguration(
                f"the code of {given.name} was edited since {group!r} was bootstrapped by a version of rayraft that "
                "did not store it, so replaying the group's log could reach a different state. Start it once with the "
                "old code, which is then stored, and shut it down. If the old code is lost, pass upgrade=True"
            )
    return True

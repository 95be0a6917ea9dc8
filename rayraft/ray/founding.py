"""The founding class of a group: the class that the log of each node begins with.

A node that starts again applies its log again, and must reach the same state. So before its identity is sealed, every
node stores the class, its arguments and the text of the user's modules. It runs this copy, whatever the files contain
by then, and whichever class `start` is given. The identity describes the class.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import cloudpickle

from rayraft.errors import BadConfiguration, ClassNotLoadable, DiskFailed, RayraftError, StorageError, UpgradeFailed
from rayraft.machine.code.border import OwnNames
from rayraft.machine.code.classes import (
    PYTHON,
    LoadedClass,
    Upgraded,
    attach_sources,
    load_founding,
    needs_python,
    pack_bytes,
    sources_attached,
    unpack_class,
    with_attached,
)
from rayraft.machine.code.fingerprint import code_digest, is_same_text
from rayraft.machine.code.modules import MAIN, first_keyvalue, unpack_sources
from rayraft.machine.marks import marked_methods
from rayraft.machine.objects import ObjectMachine
from rayraft.storage.files import sync_directory, write_file
from rayraft.storage.identity import FoundingClass, Identity

log = logging.getLogger("rayraft")
CLASS_FILE = "class"
FOUNDING_FILE = "founding-class"  # the name after the first upgrade, when `start` may be given another class


class NodeMachine(ObjectMachine):
    """The object of a node's process, where an import finds the modules of the object's class."""

    def live_object(self) -> Any:
        """Return the object itself, not a copy: read it only in the thread that applies commands."""
        return self._object

    def serve_only_upgraded(self, reason: str) -> None:
        """Refuse all calls with ``reason`` until an upgrade is applied.

        The founding class cannot run here. That does not matter where the log begins after an upgrade.
        """

        def refuse(*_: object) -> bytes:
            raise ClassNotLoadable(reason)

        vars(self).update(apply=refuse, query=refuse)

    def _adopt(self, loaded: LoadedClass, upgraded: Upgraded) -> None:
        super()._adopt(loaded, upgraded)
        if upgraded.version:
            vars(self).pop("apply", None)
            vars(self).pop("query", None)
        if loaded.names.overlay is not None:
            loaded.names.overlay.install()


def open_founding(founding: bytes) -> tuple[type, Any, Any, OwnNames]:
    """Return the same as `load_founding`. Raises ClassNotLoadable."""
    try:
        return load_founding(founding)
    except Exception as error:
        raise ClassNotLoadable(
            f"the group's class or its arguments cannot be loaded on machine {os.uname().nodename} "
            f"({type(error).__name__}: {error}): install their modules on every machine, or have Ray send them, with "
            'ray.init(runtime_env={"working_dir": "."}) or {"py_modules": [...]}'
        ) from error


def make_founding(founding: bytes) -> NodeMachine:
    """Create the object that the log begins with. Raises ClassNotLoadable, BadConfiguration."""
    cls, args, kwargs, names = open_founding(founding)
    try:
        return NodeMachine(cls, args, kwargs, names)
    except RayraftError:
        raise
    except Exception as error:
        raise BadConfiguration(
            f"{cls.__name__} cannot be created from the args and kwargs that start was given: "
            f"{type(error).__name__}: {error}"
        ) from error


# --- on the disk ------------------------------------------------------------------------------------------------------


def store_founding(directory: str, founding: bytes) -> bytes:
    """Store ``founding`` durably, unless the directory has a founding class already. Returns the one that is stored.

    ``founding`` is the pickle of (class, args, kwargs); the text of their modules is added if it lacks that. Raises
    StorageError.
    """
    stored = founding_machine(directory)
    if stored is not None:
        return stored
    founding = with_sources(founding)
    path = Path(directory) / CLASS_FILE
    try:
        write_file(path, pack_bytes(founding))
    except OSError as error:
        raise DiskFailed(f"cannot write {path}: {error}") from error
    return founding


def with_sources(founding: bytes) -> bytes:
    if sources_attached(founding) is not None:
        return founding
    cls, args, kwargs = cloudpickle.loads(founding)
    return attach_sources(founding, cls, args, kwargs)


def forget_founding(directory: str) -> None:
    """Delete the class that an unsuccessful attempt to found the group has stored. Raises OSError."""
    (Path(directory) / CLASS_FILE).unlink(missing_ok=True)


def expect_upgrades(directory: str) -> None:
    """Note on disk that the group may have another class than the founding one from now on. Raises DiskFailed."""
    path = Path(directory) / CLASS_FILE
    try:
        if path.exists():
            path.rename(path.with_name(FOUNDING_FILE))
            sync_directory(path.parent)
    except OSError as error:
        raise DiskFailed(f"cannot rename {path}: {error}") from error


def founding_machine(directory: str) -> bytes | None:
    """Return the founding class that a node has stored.

    None where it has stored none, or where an old version of rayraft stored it under another version of Python. Raises
    StorageError.
    """
    for name in (CLASS_FILE, FOUNDING_FILE):
        path = Path(directory) / name
        try:
            found = unpack_class(path.read_bytes())
        except FileNotFoundError:
            continue
        except (OSError, UpgradeFailed) as error:
            raise StorageError(f"{path} cannot be read: {error}") from error
        founding = found.pickle
        if sources_attached(founding) is None:  # an old version has stored the class without the text of its modules
            return with_attached(founding, first_keyvalue()) if found.python == PYTHON else None
        return founding
    return None


def stand_in(stored: bytes, given: bytes) -> tuple[bytes, str]:
    """Return the class that `start` was given, in place of a founding class that is bytecode of another Python.

    Also returns why it must not be used: an empty text where the source of both classes is the same, or where there is
    no source to compare, as in a notebook.
    """
    cls, *_ = cloudpickle.loads(given)
    old, new = sources_attached(stored), sources_attached(with_sources(given))
    assert old is not None
    assert new is not None
    sources, script = unpack_sources(old.sources), unpack_sources(new.sources).get(MAIN)
    reason = (
        "" if is_same_text(cls.__name__, sources.pop(MAIN, None), script) else needs_python(cls.__name__, old.python)
    )
    return with_attached(given, sources | ({MAIN: script} if script is not None else {})), reason


def guess_founding(given: bytes, identity: Identity) -> tuple[bytes, bool]:
    """Return what to run on a node whose group was founded by a version that kept no class.

    It is ``given``, which `start` was given, with `rayraft.KeyValue` as it was then. Also returns whether that is
    known to be the founding class.
    """
    given = with_sources(given)
    attached = sources_attached(given)
    assert attached is not None
    given = with_attached(given, unpack_sources(attached.sources) | first_keyvalue())
    founding = identity.founding
    if founding is None or founding.python != PYTHON or not founding.code:
        return given, False
    cls, *_ = open_founding(given)
    return given, (cls.__name__, code_digest(cls)) == (founding.name, founding.code)


# --- which class it was -----------------------------------------------------------------------------------------------


def describe(cls: type) -> FoundingClass:
    marks = sorted(marked_methods(cls).items())
    return FoundingClass(
        name=cls.__name__,
        commands=tuple(name for name, mark in marks if mark.is_command),
        queries=tuple(name for name, mark in marks if not mark.is_command),
        code=code_digest(cls),
        python=PYTHON,
    )


def check_founding(group: str, given: FoundingClass, founded: Iterable[FoundingClass]) -> bool:
    """Return whether a group that was never upgraded may be started with the class ``given``.

    ``founded`` are the classes that its disks name. Returns False if only some nodes have kept the class, and ``given``
    differs from it. Raises BadConfiguration if ``given`` has another name, or if it lacks a command that the log of a
    node without a kept class may contain. Warns if nodes without a kept class would apply their logs with edited code,
    as far as `code_digest` notices.
    """
    founded = list(founded)
    for known in founded:
        if known.name != given.name:
            raise _is_another(group, known, given)
    if any(known.kept for known in founded) and any(not known.kept and known.code != given.code for known in founded):
        return False
    for known in founded:
        if not known.kept and {*known.commands} - {*given.commands}:
            raise _is_another(group, known, given)
    for known in founded:
        if known.kept or known.python != given.python or "" in (known.code, given.code):
            continue
        if known.code != given.code:
            log.warning(
                f"the code of {given.name} was edited since {group!r} was founded, and the version of rayraft that "
                "founded it kept no copy: the edited code now applies the group's log again, and may reach another "
                "state. If you still have the old code, shut the group down, start it once with the old code, and then "
                "with the new: from then on the group keeps its code. If the old code is gone, call "
                f"handle.cluster.upgrade({given.name}) instead"
            )
            break
    return True


def _is_another(group: str, known: FoundingClass, given: FoundingClass) -> BadConfiguration:
    return BadConfiguration(
        f"{group!r} was founded with the class {_shown(known)}, not with {_shown(given)}: start it with the class that "
        "it was founded with, then change the class with handle.cluster.upgrade(NewClass)"
    )


def _shown(described: FoundingClass) -> str:
    return f"{described.name} (methods: {', '.join(sorted(described.commands + described.queries))})"

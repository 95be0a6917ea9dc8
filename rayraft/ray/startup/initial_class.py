"""Bootstrap: store and load a group's initial class, the class that each node's log starts with.

A restarted node replays its log and must reach the same state. Every node therefore stores the class, its arguments and
the source of the user's modules before its identity is sealed. The node runs this stored code, regardless of later
edits to the files or the class passed to `start`. The identity describes the class.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

import cloudpickle

from rayraft.errors import BadConfiguration, ClassNotLoadable, DiskFailed, RayraftError, StorageError, UpgradeFailed
from rayraft.machine.ambient.settings import ProcessSettings
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.classes import (
    PYTHON_VERSION,
    attach_sources,
    load_initial_class,
    pack_initial_class,
    read_attached_sources,
    shipped_sources,
    unpack_class,
    with_attached_sources,
)
from rayraft.machine.code.fingerprint import Code, PartHashes, code_digest, fingerprint_class
from rayraft.machine.code.modules import MAIN_MODULE, legacy_keyvalue_sources
from rayraft.machine.code.successors import shipped_classes, was_unpickled
from rayraft.machine.disk.rows import CURRENT
from rayraft.machine.instance import describe_constructor_error
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.unpickling import ShippedClasses
from rayraft.storage.files import sync_directory, write_file
from rayraft.storage.guards.identity import FoundingClass

CLASS_FILE = "class"
INITIAL_CLASS_FILE = "founding-class"  # renamed to this at the first upgrade, after which `start` may get another class
_process_settings = ProcessSettings()  # a node builds another machine if it has to open its disk again


class NodeMachine(ObjectMachine):
    """The state machine in a node process, which makes the modules of its class importable."""

    # A script's class, with the fingerprint that it had before any of its methods ran.
    _script_code: tuple[type, dict[str, PartHashes]] | None = None

    def construct(self) -> None:
        if not self.instance.is_blank:
            return
        try:
            super().construct()
        except RayraftError:
            raise
        except Exception as error:
            raise BadConfiguration(
                f"{self.cls.__name__} cannot be created from the args and kwargs passed to start: "
                f"{describe_constructor_error(error)}"
            ) from error

    def live_object(self) -> Any:
        """Return the object itself, not a copy. Read it only on the thread that applies commands."""
        CURRENT.rows = self.rows
        return self._object

    def code(self, modules: Collection[str]) -> Code:
        """Return the fingerprint of the class as it was written. ``modules`` lists the caller's own modules.

        A notebook has no source to compare, so a class attribute or a cache that calls have filled would look edited.
        """
        cls, script_code = self.cls, self._script_code
        held = filter(was_unpickled, shipped_classes(self.instance.loaded_class.names))
        code = fingerprint_class(cls, modules, shipped_sources(cls), held)
        if self.instance.loaded_class.names.has_code_from_program:
            # No comparison across versions shows every edit. An upgrade stores the code that later commands run.
            code.parts["its version of Python"] = "", ""
        if script_code is None or script_code[0] is not cls:
            return code
        original = script_code[1]
        current = fingerprint_class(cls, (), shipped_sources(cls)).parts
        kept = {name: hashes for name, hashes in code.parts.items() if name in original or name not in current}
        changed = {name: hashes for name, hashes in original.items() if current.get(name) != hashes}
        return code._replace(parts=kept | changed)

    def _remember_script_code(self) -> None:
        cls = self.cls
        if cls.__module__ == MAIN_MODULE and (self._script_code is None or self._script_code[0] is not cls):
            with suppress(Exception):  # a comparison must never stop a node
                self._script_code = cls, fingerprint_class(cls, (), shipped_sources(cls)).parts

    def _bind_class(self) -> None:
        super()._bind_class()
        self._remember_script_code()
        if (overlay := self.instance.loaded_class.names.overlay) is not None:
            overlay.install()


def open_initial_class(founding: bytes) -> tuple[type, Any, Any, ShippedClasses]:
    """Call `load_initial_class`, and raise ClassNotLoadable if it fails."""
    try:
        return load_initial_class(founding)
    except Exception as error:
        raise ClassNotLoadable(
            f"the group's class or its arguments cannot be loaded on machine {os.uname().nodename} "
            f"({type(error).__name__}: {error}). Install their modules on every machine, or let Ray ship them with "
            'ray.init(runtime_env={"working_dir": "."}) or {"py_modules": [...]}'
        ) from error


def make_initial_machine(founding: bytes) -> NodeMachine:
    """Create the initial object. Raises ClassNotLoadable or BadConfiguration."""
    return NodeMachine(*open_initial_class(founding))


def make_blank_machine(founding: bytes) -> NodeMachine:
    """Create a machine without running a user's constructor. Raises ClassNotLoadable or BadConfiguration."""
    cls, args, kwargs, names = open_initial_class(founding)
    return NodeMachine(cls, args, kwargs, names, blank=not is_built_in(cls.__module__), settings=_process_settings)


def is_built_in(name: str) -> bool:
    """Return whether a module or qualified class name is that of a built-in class, which always starts empty."""
    return name.startswith("rayraft.machine.")


# --- storage ----------------------------------------------------------------------------------------------------------


def store_initial_class(directory: str, founding: bytes) -> bytes:
    """Durably store ``founding`` unless the directory already has an initial class. Return the stored class.

    ``founding`` is the pickle of (class, args, kwargs). The source of their modules is attached if missing. Raises
    StorageError.
    """
    stored = founding_machine(directory)
    if stored is not None:
        return stored
    founding = attach_module_sources(founding)
    path = Path(directory) / CLASS_FILE
    try:
        write_file(path, pack_initial_class(founding))
    except OSError as error:
        raise DiskFailed(f"cannot write {path}: {error}") from error
    return founding


def attach_module_sources(founding: bytes) -> bytes:
    if read_attached_sources(founding) is not None:
        return founding
    cls, args, kwargs = cloudpickle.loads(founding)
    return attach_sources(founding, cls, args, kwargs)


def delete_initial_class(directory: str) -> None:
    """Delete the class stored by a failed bootstrap attempt. Raises OSError."""
    (Path(directory) / CLASS_FILE).unlink(missing_ok=True)


def record_upgrade_on_disk(directory: str) -> None:
    """Record on disk that the group's class may now differ from its initial class. Raises DiskFailed."""
    path = Path(directory) / CLASS_FILE
    try:
        if path.exists():
            path.rename(path.with_name(INITIAL_CLASS_FILE))
            sync_directory(path.parent)
    except OSError as error:
        raise DiskFailed(f"cannot rename {path}: {error}") from error


def founding_machine(directory: str) -> bytes | None:
    """Return the initial class stored in a node's directory.

    Return None if there is none, or if an old version of rayraft stored it under a different Python version. Raises
    StorageError.
    """
    for name in (CLASS_FILE, INITIAL_CLASS_FILE):
        path = Path(directory) / name
        try:
            stored = unpack_class(path.read_bytes())
        except FileNotFoundError:
            continue
        except (OSError, UpgradeFailed) as error:
            raise StorageError(f"{path} cannot be read: {error}") from error
        founding = stored.pickle
        if read_attached_sources(founding) is None:  # stored by an old version, without module sources
            return (
                with_attached_sources(founding, legacy_keyvalue_sources()) if stored.python == PYTHON_VERSION else None
            )
        return founding
    return None


# --- identifying the initial class ------------------------------------------------------------------------------------


def describe_class(cls: type) -> FoundingClass:
    marks = sorted(marked_methods(cls).items())
    return FoundingClass(
        name=cls.__name__,
        commands=tuple(name for name, mark in marks if mark.is_command),
        queries=tuple(name for name, mark in marks if not mark.is_command),
        code=code_digest(cls),
        python=PYTHON_VERSION,
    )


def wrong_class_error(group: str, known: FoundingClass, given: FoundingClass) -> BadConfiguration:
    return BadConfiguration(
        f"{group!r} was bootstrapped with the class {_format_class(known)}, not {_format_class(given)}. Start it with "
        "its initial class, then change the class with handle.cluster.upgrade(NewClass)"
    )


def _format_class(described: FoundingClass) -> str:
    return f"{described.name} (methods: {', '.join(sorted(described.commands + described.queries))})"

"""Keep each version of a group's class as bytes, as it was when it was sent: in the log, in snapshots and on disks.

An ordinary pickle only names a class that can be imported. Loaded later, it would give what the file says by then, and
the same class before and after an upgrade. So the text of the class's modules travels with it, and is used in place of
the files where the class is loaded (`rayraft.machine.code.modules`). If there is no such text, because a module was
made by hand or was edited since it was imported, the class travels by value, with all that it uses of its module.

A class of a script or a notebook always travels by value, and each process that runs the script has its own copy.
Pickles that cross between callers and nodes find the group's own classes by name (`OwnNames`). Of other such classes
one copy stands for all that are defined alike.
"""

from __future__ import annotations

import io
import struct
import sys
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from rayraft.errors import ClassNotLoadable, UpgradeFailed
from rayraft.machine.code.border import BorderUnpickler, OwnNames, full_name
from rayraft.machine.code.fingerprint import is_as_written, is_same_text
from rayraft.machine.code.modules import (
    MAIN,
    Sources,
    first_keyvalue,
    main_source,
    overlay_of,
    pack_sources,
    sources_of,
    unpack_sources,
)
from rayraft.machine.code.travelling import by_value, dumps_visiting
from rayraft.machine.code.unpicklable import stays_behind
from rayraft.machine.marks import marked_methods
from rayraft.versions import pickled_as

PYTHON = (sys.version_info.major, sys.version_info.minor)  # bytecode is for one version of Python
_CODE = b"CodeType"  # in every pickle that has bytecode
_END = struct.Struct(">I8s")  # ends what is kept with a founding class: its length and `_MARK`
_MARK = b"rayraft\x01"


class PackedClass(msgspec.Struct, frozen=True, array_like=True):
    """A class that a group is upgraded to.

    ``pickle`` has it by value, and is empty if that is impossible. ``named`` is its ordinary pickle, to be loaded with
    ``sources`` (`pack_sources`) in place of the files. ``named`` is tried first, because a class by value loses some
    things, such as the attributes of an enum's members.
    """

    name: str
    python: tuple[int, int]
    pickle: bytes
    crc: int = 0  # of all fields that are bytes
    named: bytes = b""
    sources: bytes = b""
    values: bytes = b""  # the attributes that the old state lacks, pickled (`rayraft.machine.code.migration`)

    def checksum(self) -> int:
        return zlib.crc32(self.pickle + self.named + self.sources + self.values)

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(msgspec.structs.replace(self, crc=self.checksum()))


class AttachedSources(msgspec.Struct, frozen=True, array_like=True):
    """What is kept with the class that a group was founded with. It follows the pickle of that class."""

    python: tuple[int, int]
    sources: bytes


@pickled_as("rayraft.machine.classes")
class Upgraded(NamedTuple):
    """Stands before the state in a snapshot once the class was upgraded."""

    version: int  # the number of upgrades so far
    packed: bytes


@dataclass(frozen=True, slots=True)
class LoadedClass:
    """A class, and the classes by name that came with it."""

    cls: type
    names: OwnNames = field(default_factory=OwnNames)
    values: bytes = b""

    def installed(self) -> AbstractContextManager[None]:
        """While the context is open, imports and pickles find the modules of the class."""
        return self.names.overlay.installed() if self.names.overlay is not None else nullcontext()


_sources: WeakKeyDictionary[type, Sources] = WeakKeyDictionary()  # the text that came with each class


# --- packing ----------------------------------------------------------------------------------------------------------


def _pickled(cls: type, content: Any) -> tuple[bytes, Iterable[str], Sources]:
    """Pickle ``content``, and return also which modules it names, and the text of those that it needs.

    These are the modules that the user wrote, and what they import.
    """
    modules: dict[str, None] = {}

    def note_module(obj: Any) -> None:
        with suppress(Exception):  # reading an attribute may raise anything
            module = obj.__name__ if isinstance(obj, ModuleType) else obj.__module__
            if isinstance(module, str):
                modules[module] = None

    data = dumps_visiting(content, note_module)
    marked = marked_methods(cls).keys()
    bases = [base for base in cls.__mro__ if base is cls or not marked.isdisjoint(vars(base))]
    packages = {base.__module__.partition(".")[0] for base in bases} - {MAIN, "builtins", "rayraft"}
    sources = sources_of([*modules, *(base.__module__ for base in bases)], packages)
    if MAIN in modules and (script := main_source()) is not None:
        sources[MAIN] = script
    return data, modules, sources


def pack_class(cls: type) -> bytes:
    """Return the class as bytes, with the code that it has now. Raise UpgradeFailed when it cannot be serialised."""
    errors: list[Exception] = []
    named = whole = b""
    sources: Sources = {}
    try:
        named, modules, sources = _pickled(cls, cls)
        if not _is_all_there(modules, sources):
            named = b""
    except Exception as error:
        errors.append(error)
    package = cls.__module__.partition(".")[0]
    own = {base.__module__ for base in cls.__mro__ if base.__module__.partition(".")[0] == package != "rayraft"}
    try:
        with by_value(sorted(own)):
            whole = dumps_visiting(cls)
    except Exception as error:
        errors.append(error)
    if not named and not whole:
        raise UpgradeFailed(
            f"the class {full_name(cls)} cannot be sent to the nodes: {stays_behind(cls) or 'what it uses'} cannot be "
            f"serialised ({errors[-1]}). Create such a thing inside the method that needs it"
        ) from errors[-1]
    if whole == named:  # it is a class of a script
        whole = b""
    return PackedClass(full_name(cls), PYTHON, whole, 0, named, pack_sources(sources)).encode()


def with_values(packed: bytes, values: bytes) -> bytes:
    """Return the same class with ``values`` for the attributes that the old state lacks."""
    return msgspec.structs.replace(unpack_class(packed), values=values).encode()


def pack_bytes(founding: bytes) -> bytes:
    """Return a founding class as bytes for a file: `unpack_class` returns it as ``pickle``."""
    return PackedClass("", PYTHON, founding).encode()


def _is_all_there(modules: Iterable[str], sources: Sources) -> bool:
    """Whether the text is that of the modules in this process, which may be older than their files, or have none."""
    for name in modules:
        module, source = sys.modules.get(name), sources.get(name)
        if name == MAIN or module is None:
            continue
        if source is None and getattr(module, "__spec__", None) is None:
            return False
        if source is not None and source.text is not None and not is_as_written(module, source.text):
            return False
    return True


def unpack_class(packed: bytes) -> PackedClass:
    """Decode a class. Raise UpgradeFailed when its bytes are damaged: they are the same on every node."""
    try:
        found = msgspec.msgpack.decode(packed, type=PackedClass)
    except msgspec.DecodeError as error:
        raise UpgradeFailed(f"the bytes of the class cannot be decoded: {error}") from error
    if found.checksum() != found.crc:
        raise UpgradeFailed("the bytes of the class are damaged: they fail their checksum")
    return found


def load_class(packed: bytes, stand_in: type) -> LoadedClass:
    """Load a class. If only another version of Python can load it, use ``stand_in`` if that is the same class.

    Raise ClassNotLoadable when this node cannot load it. Other nodes may, so this one must not go on without the class.
    """
    found = unpack_class(packed)
    pickles = [data for data in (found.named, found.pickle) if data]
    fitting = tuple(data for data in pickles if found.python == PYTHON or _CODE not in data)
    if fitting:
        return replace(load_first(found.name, fitting, found.sources), values=found.values)
    scripts = unpack_sources(found.sources).get(MAIN), sources_with(stand_in).get(MAIN)
    if found.name != full_name(stand_in) or not is_same_text(stand_in.__name__, *scripts):
        raise ClassNotLoadable(needs_python(found.name, found.python))
    return LoadedClass(stand_in, values=found.values)


@lru_cache(maxsize=4)  # some modules cannot be made twice
def load_first(name: str, pickles: tuple[bytes, ...], sources: bytes) -> LoadedClass:
    """Load the first of ``pickles`` that can be loaded. Raise ClassNotLoadable if none can."""
    errors: list[Exception] = []
    for data in pickles:
        try:
            return _load(data, unpack_sources(sources) or first_keyvalue())
        except Exception as error:
            errors.append(error)
    raise lacks(f"the class {name} cannot be loaded", errors[0]) from errors[0]


def lacks(what: str, error: BaseException) -> ClassNotLoadable:
    """Return the error of a node that cannot do what the others do."""
    return ClassNotLoadable(
        f"{what} on this node ({type(error).__name__}: {error}). Install here what the others have, or free some "
        "memory. Until then the node does not take part, because its state would differ from theirs"
    )


def needs_python(name: str, python: tuple[int, int]) -> str:
    needed, here = (".".join(map(str, each)) for each in (python, PYTHON))
    return (
        f"the class {name} was sent by Python {needed}, and this is Python {here}. A class of a script or a notebook "
        f"is kept as bytecode, which no other version can run. Start the group with Python {needed}, or with that "
        "class as it was"
    )


def _load(data: bytes, sources: Sources) -> LoadedClass:
    overlay = overlay_of(sources)
    unpickler = BorderUnpickler(io.BytesIO(data))
    with overlay.installed():
        cls = unpickler.load()
    _sources[cls] = sources
    return LoadedClass(cls, OwnNames(unpickler.made, overlay))


def sources_with(cls: type) -> Sources:
    """Return the text that came with a class that was loaded here."""
    return _sources.get(cls, {})


# --- the class that a group is founded with ---------------------------------------------------------------------------


def load_founding(founding: bytes) -> tuple[type, Any, Any, OwnNames]:
    """Unpickle (class, args, kwargs), and return them with the classes by name that came by value.

    If the text of their modules follows the pickle, it is used in place of the files until the process ends or the
    class is upgraded.
    """
    attached, unpickler = sources_attached(founding), BorderUnpickler(io.BytesIO(founding))
    if attached is None:
        cls, args, kwargs = unpickler.load()
        return cls, args, kwargs, OwnNames(unpickler.made)
    sources = unpack_sources(attached.sources)
    overlay = overlay_of(sources)
    overlay.install()
    cls, args, kwargs = unpickler.load()
    _sources[cls] = sources
    return cls, args, kwargs, OwnNames(unpickler.made, overlay)


def attach_sources(founding: bytes, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Add the text of the modules that are needed to ``founding``, the cloudpickle of (class, args, kwargs).

    The text follows the pickle, so the result can be unpickled like ``founding`` itself.
    """
    try:
        sources = _pickled(cls, (cls, args, kwargs))[2]
    except Exception:  # the class can still be sent, with the text of its own module
        sources = sources_of([cls.__module__])
    return with_attached(founding, sources)


def with_attached(founding: bytes, sources: Sources) -> bytes:
    """Return ``founding`` with ``sources`` behind it, in place of any that were there."""
    if (old := sources_attached(founding)) is not None:
        founding = founding[: -_END.size - len(msgspec.msgpack.encode(old))]
    attached = msgspec.msgpack.encode(AttachedSources(PYTHON, pack_sources(sources)))
    return founding + attached + _END.pack(len(attached), _MARK)


def sources_attached(founding: bytes) -> AttachedSources | None:
    """Return what follows the pickle in ``founding``, or None."""
    if len(founding) < _END.size or not founding.endswith(_MARK):
        return None
    length, _ = _END.unpack(founding[-_END.size :])
    return msgspec.msgpack.decode(founding[-_END.size - length : -_END.size], type=AttachedSources)


def runs_here(founding: bytes) -> bool:
    """Whether this version of Python can run a founding class: only the version that made bytecode can run it."""
    attached = sources_attached(founding)
    return attached is None or attached.python == PYTHON or _CODE not in founding

"""Observe how one version of a class reads a pickle of another, with a sample that has a marker in each field.

One sample stands for all objects of its class, so the time does not depend on the size of the state.
"""

import copyreg
import io
import pickle
from contextlib import suppress
from typing import Any, NamedTuple

from rayraft.machine.code.edits import initial_attributes, positional_fields
from rayraft.machine.code.layout import attributes_of, set_attribute, slots_of
from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS
from rayraft.machine.pickling.recursion import PICKLE_PROTOCOL


class Misreading(NamedTuple):
    state: Any  # that of the sample, which shows the form of the stored pickles
    lost: list[str]  # the fields of both versions that do not keep their values
    replaced: dict[str, str]  # the new field that gets the value of each removed one
    error: str = ""  # if the sample does not load. Real objects still may, because markers are not valid values


def misreading(old: type, new: type, *, may_convert: bool) -> Misreading | None:
    """Return how ``new`` misreads objects of ``old``. With ``may_convert``, any value that a field gets is right."""
    if _layout(old) == _layout(new) or not (kept := _kept_fields(old)):
        return None
    sample, markers = _sample(old)
    state = sample.__getstate__()
    try:
        loaded = _reload(sample, markers, new)
    except Exception as error:
        return Misreading(state, [], {}, str(error))
    held, shared = _fields_of(loaded), [name for name in _kept_fields(new) if name in kept]
    lost = [name for name in shared if name not in held or not (may_convert or held[name] is markers[name])]
    replaced = {
        before: after
        for before in ([] if may_convert else kept)
        for after, value in held.items()
        if value is markers[before] and not (_reads(loaded, before, value) or _reads(sample, after, value))
    }
    return Misreading(state, lost, replaced) if lost or replaced else None


def _layout(cls: type) -> tuple[Any, ...]:
    hooks = [getattr(getattr(cls, name, None), "__qualname__", None) for name in PICKLING_HOOKS]
    return hooks, slots_of(cls), positional_fields(cls)


def _kept_fields(cls: type) -> list[str]:
    """Return the fields whose markers a class reads back from its own pickle."""
    with suppress(Exception):  # its own pickling methods may need real values
        sample, markers = _sample(cls)
        if sample.__reduce_ex__(PICKLE_PROTOCOL)[0] is vars(copyreg)["__newobj__"]:  # others may call the constructor
            held = _fields_of(_reload(sample, markers, cls))
            return [name for name, marker in markers.items() if held.get(name) is marker]
    return []


def _sample(cls: type) -> tuple[Any, dict[str, object]]:
    markers = {name: object() for name in initial_attributes(cls) if not name.endswith("__")}
    if issubclass(cls, tuple):
        return tuple.__new__(cls, markers.values()), markers
    sample: Any = object.__new__(cls)
    for name, value in (dict.fromkeys(slots_of(cls)) | markers).items():  # a library may need its own slots
        set_attribute(sample, name, value)
    return sample, markers


def _reload(sample: Any, markers: dict[str, object], cls: type) -> Any:
    """Pickle a sample, and load it as a ``cls`` with the same markers."""
    names = {id(marker): name for name, marker in markers.items()} | {id(type(sample)): ""}
    pickler = pickle.Pickler(stream := io.BytesIO(), PICKLE_PROTOCOL)
    pickler.persistent_id = lambda obj: names.get(id(obj))  # type: ignore[method-assign]
    pickler.dump(sample)
    unpickler = pickle.Unpickler(io.BytesIO(stream.getvalue()))
    unpickler.persistent_load = lambda pid: markers.get(pid, cls)  # type: ignore[method-assign]
    return unpickler.load()


def _fields_of(obj: Any) -> dict[str, Any]:
    return dict(zip(getattr(obj, "_fields", ()), obj, strict=False)) if isinstance(obj, tuple) else attributes_of(obj)


def _reads(obj: Any, name: str, marker: object) -> bool:
    """A property that returns a renamed field declares the rename."""
    with suppress(Exception):
        return getattr(obj, name) is marker
    return False

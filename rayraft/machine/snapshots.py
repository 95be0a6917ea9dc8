"""Write the replicated object to a snapshot, and read it back.

The stream holds up to three pickles: `SavedRows` if there are rows, `Upgraded` after an upgrade, and the state.
"""

from __future__ import annotations

import os
from typing import Any, BinaryIO

import cloudpickle

from rayraft.errors import BadConfiguration, ClassNotLoadable, RayraftError
from rayraft.machine.api.services import WithServices
from rayraft.machine.code.class_state import WithClassState
from rayraft.machine.code.classes import (
    Upgraded,
    not_loadable_error,
)
from rayraft.machine.code.migration import check_state_is_readable
from rayraft.machine.disk.rows import SavedRows
from rayraft.machine.disk.tables import loading_state
from rayraft.machine.instance import NOT_UPGRADED, Instance
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.fidelity.losses import LossLog
from rayraft.machine.pickling.recursion import (
    dump,
    has_deep_stack,
    is_recursion_error,
    with_deep_stack,
)
from rayraft.machine.pickling.state import object_state
from rayraft.machine.pickling.unpicklable import explain_pickle_error
from rayraft.machine.pickling.unpickling import (
    load_with_class_mapping,
)

_BLANK_KEY = "blank"  # marks the snapshot of a machine without a state, such as a witness


class Snapshots:
    """Saves and restores an `Instance`, and warns about what pickling loses."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.losses = LossLog()

    def save(self, stream: BinaryIO) -> None:
        instance = self._instance
        if instance.is_blank:
            dump(WithServices({_BLANK_KEY: True}, None), stream)
            return
        instance.rows.raise_fault()
        if instance.rows.in_use:
            dump(instance.rows.saved(), stream)
        if instance.version:
            cloudpickle.dump(instance.last_upgrade, stream)
        try:
            state, class_attributes = object_state(instance.obj), instance.class_state.changed_attributes()
            class_attributes |= instance.global_state.changed_values()
            saved = WithClassState(class_attributes, state) if class_attributes else state
            self.losses.warn(dump(instance.services.wrap_for_snapshot(saved), stream, [instance.obj]), instance.obj)
        except (OSError, RayraftError, MemoryError):  # caused by the disk or memory, not by the state
            raise
        except Exception as error:
            if is_recursion_error(error) and not has_deep_stack():  # the caller retries in `with_deep_stack`
                raise
            raise TypeError(explain_pickle_error(instance.obj, error)) from error

    def check_picklable(self) -> None:
        """Raise BadConfiguration if the state cannot be pickled, because no snapshot could ever be saved."""
        instance = self._instance
        instance.global_state.check_iterators()
        try:
            with open(os.devnull, "wb") as sink:
                losses = with_deep_stack(lambda: dump(object_state(instance.obj), sink, [instance.obj]))
            self.losses.warn(losses, instance.obj)
            self.losses.warn_about_omissions(instance.obj)
        except Exception as error:
            raise BadConfiguration(explain_pickle_error(instance.obj, error)) from error

    def restore(self, stream: BinaryIO) -> None:
        """Replace the state with the result of `save`. The engine must already have the rows from that moment."""
        instance = self._instance
        try:
            with instance.rows.writable():
                instance.rows.restore(None)
                owner = Owner(instance.initial_class.cls)
                first = owner.load(load_with_class_mapping, stream, instance.initial_class.names)
                if isinstance(first, SavedRows):
                    instance.rows.restore(first)
                with loading_state(instance.rows):
                    self._restore(self._load_saved_state(first, stream, owner), owner)
        except (ImportError, AttributeError, MemoryError) as error:
            raise not_loadable_error(
                f"the stored state of {instance.cls.__name__} cannot be unpickled", error
            ) from error
        except (OSError, RayraftError):
            raise
        except Exception as error:
            raise ClassNotLoadable(
                f"the stored state of {instance.cls.__name__} cannot be unpickled ({type(error).__name__}: {error}). "
                "If packages have changed, install the previous versions. Otherwise, check that every object in the "
                "state survives pickle.loads(pickle.dumps(...))"
            ) from error

    def trial_load(self, stream: BinaryIO) -> None:
        """Unpickle a state in a forked child. Skip the object's own ``__setstate__``, which may acquire resources."""
        instance = self._instance
        owner = Owner(instance.initial_class.cls)
        instance.rows.detach_engine()
        with instance.rows.writable(), loading_state(instance.rows):
            first = owner.load(load_with_class_mapping, stream, instance.initial_class.names)
            self._load_saved_state(first, stream, owner)

    def _load_saved_state(self, first: Any, stream: BinaryIO, owner: Owner) -> Any:
        """Switch to the class of a snapshot whose first pickle is ``first``, and return its state."""
        instance = self._instance
        if isinstance(first, SavedRows):
            first = owner.load(load_with_class_mapping, stream, instance.initial_class.names)
        upgraded = first if isinstance(first, Upgraded) else NOT_UPGRADED
        if upgraded != instance.last_upgrade:
            instance.use_class(
                instance.load_packed_class(upgraded.packed) if upgraded.version else instance.initial_class, upgraded
            )
        owner.cls = instance.cls
        return owner.load(load_with_class_mapping, stream, instance.loaded_class.names) if upgraded.version else first

    def _restore(self, saved: Any, owner: Owner) -> None:
        instance = self._instance
        instance.is_blank = isinstance(saved, WithServices) and _BLANK_KEY in saved.used
        if instance.is_blank:
            return
        saved = instance.services.unwrap_snapshot(saved)
        generators = instance.services.generators.saved()
        attributes, state = saved if isinstance(saved, WithClassState) else ({}, saved)
        check_state_is_readable(instance.cls, state, ClassNotLoadable)
        instance.class_state.restore_attributes(attributes)
        instance.global_state.restore(attributes)
        instance.replace_object(owner.build(state))
        instance.services.generators.restore(generators)  # ``__setstate__`` may have drawn from them

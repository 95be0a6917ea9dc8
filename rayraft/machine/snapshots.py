"""Write the replicated object to a snapshot, and read it back.

The stream holds up to three pickles: `SavedRows` if there are rows, `Upgraded` after an upgrade, and the state.
`SET_UP_MARK` precedes the state if the process needs the settings of its constructor.
"""

import errno
import logging
import os
from collections.abc import Callable
from typing import Any, BinaryIO

from rayraft.errors import BadConfiguration, ClassNotLoadable, RayraftError, StorageError
from rayraft.machine.ambient.decimal_context import DECIMAL_KEY, write_decimal_fields
from rayraft.machine.ambient.settings import SET_UP_MARK
from rayraft.machine.api.services import WithServices
from rayraft.machine.api.timers import WithTimers
from rayraft.machine.checks.constructor_threads import check_threads
from rayraft.machine.code.class_state import WithClassState, with_variables
from rayraft.machine.code.classes import (
    LoadedClass,
    Upgraded,
    not_loadable_error,
)
from rayraft.machine.code.corrections import corrected_loading
from rayraft.machine.code.migration import check_state_is_readable
from rayraft.machine.code.unsaved_items import describe_unsaved
from rayraft.machine.disk.rows import SavedRows
from rayraft.machine.disk.tables import loading_state
from rayraft.machine.instance import NOT_UPGRADED, Instance
from rayraft.machine.pickling.by_value import ExtendedPickler
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.fidelity.losses import Losses, describe_losses, describe_omissions
from rayraft.machine.pickling.recursion import (
    dump,
    has_deep_stack,
    is_recursion_error,
    with_deep_stack,
)
from rayraft.machine.pickling.state import object_state
from rayraft.machine.pickling.unpicklable import explain_pickle_error, explain_unpickle_error
from rayraft.machine.pickling.unpickling import (
    load_with_class_mapping,
)
from rayraft.machine.round_trips import lasting_losses, loading_copy, losses_in
from rayraft.machine.set_up import set_up_process
from rayraft.machine.user_code import UserCall

log = logging.getLogger("rayraft")
_BLANK_KEY = "blank"  # marks the snapshot of a machine without a state, such as a witness


class StateNotPreserved(Exception):
    """A snapshot would not load, or would load as an object that behaves differently."""


class Snapshots:
    """Saves and restores an `Instance`. A state of which pickling loses something is not saved."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._pid = os.getpid()
        self.warnings: list[str] = []  # about the initial state
        # Returns the pickled (class, args, kwargs) that the caller has passed, or b"" if that may be outdated.
        self.given_class: Callable[[], bytes] = bytes
        self.saved_classes: list[type] = []  # of the objects in the state that this process has saved last
        self._corrected_class: LoadedClass | None = None  # the stored class whose state that one has loaded

    @property
    def is_corrected(self) -> bool:
        """Whether the ``given_class`` has loaded the state, and no upgrade has followed."""
        return self._corrected_class is self._instance.loaded_class

    def save(self, stream: BinaryIO) -> None:
        instance = self._instance
        self.saved_classes = []
        if instance.is_blank:
            dump(WithServices({_BLANK_KEY: True}, None), stream)
            return
        instance.rows.raise_fault()
        if instance.rows.in_use:
            dump(instance.rows.saved(), stream)
        if instance.version:
            ExtendedPickler(stream).dump(instance.last_upgrade)
        if instance.needs_set_up:
            stream.write(SET_UP_MARK)
        try:
            state, class_attributes = object_state(instance.obj), instance.changed_variables()
            variables = instance.class_state.saved_by_key() | instance.global_state.saved_by_key()
            decimal_changes = instance.process_settings.decimal.changes()
            changed = class_attributes | ({DECIMAL_KEY: decimal_changes} if decimal_changes else {})
            saved = with_variables(instance.obj, state, changed, variables)
            losses = dump(instance.services.wrap_for_snapshot(saved), stream, [instance.obj])
        except OSError, RayraftError, MemoryError:  # caused by the disk or memory, not by the state
            raise
        except Exception as error:
            if is_recursion_error(error) and not has_deep_stack():  # the caller retries in `with_deep_stack`
                raise
            raise TypeError(explain_pickle_error(instance.obj, error)) from error
        if unsaved := instance.unsaved_items.changed_names(class_attributes.values()):
            raise StateNotPreserved(describe_unsaved(instance.cls, unsaved))
        if problem := self._describe_lasting(losses, has_variables=bool(class_attributes)):
            raise StateNotPreserved(problem)
        self.saved_classes = losses.classes

    def check_picklable(self) -> None:
        """Raise BadConfiguration if the initial state cannot be pickled whole, because no snapshot could be saved."""
        instance = self._instance
        instance.class_state.check_iterators()
        instance.global_state.check_iterators()
        instance.finalizers.check_constructor()
        try:
            with open(os.devnull, "wb") as sink:
                losses = with_deep_stack(lambda: dump(object_state(instance.obj), sink, [instance.obj]))
        except Exception as error:
            raise BadConfiguration(explain_pickle_error(instance.obj, error)) from error
        if problem := describe_omissions(instance.obj) or self._describe_lasting(losses):
            raise BadConfiguration(problem)
        if unsaved := instance.unsaved_items.changed_names(instance.changed_variables().values()):
            raise BadConfiguration(describe_unsaved(instance.cls, unsaved))
        check_threads(instance.constructor_threads, instance.obj)
        self.warnings = losses.warnings(instance.obj)
        for warning in self.warnings:
            log.warning("%s", warning)

    def _describe_lasting(self, losses: Losses, *, has_variables: bool = False) -> str:
        """Describe the ``losses`` that no ``__setstate__`` makes up for. Return "" if there are none.

        With ``has_variables``, the pickle also holds class attributes or globals, which nothing rebuilds.
        """
        instance = self._instance
        found = losses.by_attribute(instance.obj)
        if not found:
            return ""
        self._leave_database_if_forked()
        try:
            lasting = lasting_losses(instance.obj, instance.services)
            if has_variables:
                lasting += found - losses_in(instance.obj)
            return describe_losses(lasting, instance.cls)
        except StorageError, MemoryError:
            raise
        except Exception as error:
            return explain_unpickle_error(instance.cls, error)

    def _leave_database_if_forked(self) -> None:
        if os.getpid() != self._pid:
            self._instance.rows.detach_engine()

    def trial_load(self, stream: BinaryIO) -> Any:
        """Return a copy of the object from what `save` has written. Raise StateNotPreserved if that fails."""
        instance = self._instance
        if instance.is_blank:
            return None
        self._leave_database_if_forked()
        owner = Owner(instance.cls)
        try:
            with UserCall(), loading_copy(instance.services):
                saved = owner.load(load_with_class_mapping, stream, instance.loaded_class.names)
                while isinstance(saved, (SavedRows, Upgraded)):  # the live instance already has what these say
                    saved = owner.load(load_with_class_mapping, stream, instance.loaded_class.names)
                return owner.build(_without_wrappers(saved))
        except StorageError, MemoryError:
            raise
        except Exception as error:
            raise StateNotPreserved(explain_unpickle_error(instance.cls, error)) from error

    def restore(self, stream: BinaryIO) -> None:
        """Replace the state with the result of `save`. The engine must already have the rows from that moment.

        If the stored classes cannot load it, those of the ``given_class`` may (`rayraft.machine.code.corrections`).
        """
        start = stream.tell()
        self._corrected_class = None
        try:
            self._load(stream)
            return
        except ClassNotLoadable as error:
            given = self.given_class()
            if not given or isinstance(error.__cause__, MemoryError):
                raise
        stream.seek(start)
        stored = self._instance.loaded_class  # the failed attempt has switched to the snapshot's class
        with corrected_loading(stored, given):
            self._load(stream)
        self._corrected_class = stored
        log.warning("the stored %s could not unpickle its state, so the class passed to start did", stored.cls.__name__)

    def _load(self, stream: BinaryIO) -> None:
        instance = self._instance
        instance.process_settings.decimal.reset()
        try:
            with instance.rows.writable():
                instance.rows.restore(None)
                owner = Owner(instance.initial_class.cls)
                first = self._load_next(stream, owner, NOT_UPGRADED)
                if isinstance(first, SavedRows):
                    instance.rows.restore(first)
                with loading_state(instance.rows):
                    self._restore(self._load_saved_state(first, stream, owner), owner)
            set_up_process(instance)  # a state without the mark gets no settings of a later class
        except (ImportError, MemoryError) as error:
            raise not_loadable_error(
                f"the stored state of {instance.cls.__name__} cannot be unpickled", error
            ) from error
        except RayraftError:
            raise
        except Exception as error:
            if isinstance(error, OSError) and error.errno == errno.EIO:  # the disk has failed, not the class
                raise
            raise ClassNotLoadable(
                f"the stored state of {instance.cls.__name__} cannot be unpickled ({type(error).__name__}: {error}). "
                "If packages have changed, install the previous versions. If your own __setstate__ or constructor "
                "has raised, correct it, and start or restore the group with the corrected class"
            ) from error

    def _load_saved_state(self, first: Any, stream: BinaryIO, owner: Owner) -> Any:
        """Switch to the class of a snapshot whose first pickle is ``first``, and return its state."""
        if isinstance(first, SavedRows):
            first = self._load_next(stream, owner, NOT_UPGRADED)
        upgraded = first if isinstance(first, Upgraded) else NOT_UPGRADED
        self._use_class_of(upgraded)
        owner.cls = self._instance.cls
        return self._load_next(stream, owner, upgraded) if upgraded.version else first

    def _load_next(self, stream: BinaryIO, owner: Owner, upgraded: Upgraded) -> Any:
        """Load one pickle. If it is a marked state, set up the process first, since unpickling runs the user's code."""
        instance = self._instance
        start = stream.tell()
        instance.needs_set_up = stream.read(len(SET_UP_MARK)) == SET_UP_MARK
        if instance.needs_set_up:
            self._use_class_of(upgraded)
            set_up_process(instance)
        else:
            stream.seek(start)
        loaded = instance.loaded_class if upgraded.version else instance.initial_class
        return owner.load(load_with_class_mapping, stream, loaded.names)

    def _use_class_of(self, upgraded: Upgraded) -> None:
        instance = self._instance
        if upgraded != instance.last_upgrade:
            instance.use_class(
                instance.load_packed_class(upgraded.packed) if upgraded.version else instance.initial_class, upgraded
            )

    def _restore(self, saved: Any, owner: Owner) -> None:
        instance = self._instance
        instance.is_blank = isinstance(saved, WithServices) and _BLANK_KEY in saved.used
        if instance.is_blank:
            instance.services.unwrap_snapshot(None)
            instance.class_state.restore_attributes({})
            instance.global_state.restore({})
            return
        saved = instance.services.unwrap_snapshot(saved)
        generators = instance.services.generators.saved()
        attributes, state = saved if isinstance(saved, WithClassState) else ({}, saved)
        check_state_is_readable(instance.cls, state, ClassNotLoadable)
        instance.class_state.restore_attributes(attributes)
        instance.global_state.restore(attributes)
        instance.replace_object(owner.build(state))
        instance.services.generators.restore(generators)  # ``__setstate__`` may have drawn from them
        write_decimal_fields(attributes.get(DECIMAL_KEY, {}))


def _without_wrappers(saved: Any) -> Any:
    """Return the object's own state from the last pickle of a snapshot."""
    for wrapper in (WithServices, WithTimers, WithClassState):  # outermost first
        if isinstance(saved, wrapper):
            saved = saved[-1]
    return saved

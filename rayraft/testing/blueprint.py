"""The class and arguments of a sandbox's object: what a new replica is built from, and a log is replayed on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import cloudpickle

from rayraft.errors import BadConfiguration, CommandFailed, RayraftError, StateDiverged
from rayraft.machine.code.border import OwnNames, loads
from rayraft.machine.code.class_state import ClassState, class_state_warning
from rayraft.machine.code.lint import faults_warning
from rayraft.machine.code.travelling import dumps_visiting
from rayraft.machine.determinism import Evidence, first_difference
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import Entry
from rayraft.ray.operate.notices import warn_once
from rayraft.ray.operate.start_options import pickled_founding

SEARCH_SECONDS = 30.0  # for naming the command that is not deterministic
_linted: WeakSet[type] = WeakSet()


class Blueprint:
    """Builds objects of the test's own class rather than of a copy, so that patches, breakpoints and coverage work."""

    def __init__(self, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.cls = cls
        self.is_builtin = cls.__module__.startswith("rayraft.")
        self._founding = pickled_founding(cls, args, kwargs)
        self._class_state = ClassState(cls, empty=self.is_builtin)
        self._names = OwnNames()
        dumps_visiting((cls, args, kwargs), self._note_class)

    def _note_class(self, value: Any) -> None:
        """Unpickling a class that travels by value would replace the methods of the original by copies."""
        if isinstance(value, type) and not cloudpickle.cloudpickle._should_pickle_by_reference(value):
            self._names[value.__module__, value.__name__] = value

    def reset_class(self) -> None:
        """Undo what commands have done to class attributes, as a new process would."""
        self._class_state.replace({})

    def lint(self) -> None:
        """Log the warnings that `rayraft.start` has about the class. This parses its source, so it is done once."""
        if not self.is_builtin and self.cls not in _linted:
            _linted.add(self.cls)
            for warning in filter(None, (class_state_warning(self.cls), faults_warning(self.cls))):
                warn_once(warning, warning)

    def build(self) -> ReplicatedMachine:
        """Return the state that the log begins with. Raises BadConfiguration."""
        self.reset_class()
        _, args, kwargs = loads(self._founding, self._names)
        try:
            machine = ObjectMachine(self.cls, args, kwargs, self._names)
        except RayraftError:
            raise
        except Exception as error:
            raise BadConfiguration(
                f"{self.cls.__name__} cannot be created from args and kwargs: {type(error).__name__}: {error}"
            ) from error
        machine.check_saves()
        return ReplicatedMachine(machine)

    def verify(self, entries: list[Entry], digest: bytes) -> None:
        """Raise StateDiverged unless a second replica that applies these entries reaches the state of ``digest``."""
        second = self.build()
        for entry in entries:
            second.apply(entry)
        if second.digest() == digest:
            return
        culprit = None
        with suppress(CommandFailed):
            culprit = first_difference(self._founding, Evidence(b"", entries), timeout_s=SEARCH_SECONDS)
        cause = culprit or "a command reads something that has changed since, or a query has changed the object"
        raise StateDiverged(
            f"replaying the log of {self.cls.__name__} gives another state, so its replicas would diverge: {cause}. "
            "Pass times, random numbers and ids as arguments. If the test changes what commands depend on, as with "
            "mock.patch, start the object with verify=False"
        )

"""The class and arguments of a sandbox object, used to build replicas and replay logs."""

import io
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

from rayraft.errors import BadConfiguration, CommandFailed, RayraftError, StateDiverged
from rayraft.machine.ambient.submissions import refuse_ray_work
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.checks.determinism import Evidence, find_first_divergence, snapshot_of
from rayraft.machine.code.class_state import ClassState
from rayraft.machine.code.classes import local_classes
from rayraft.machine.code.global_state import GlobalState
from rayraft.machine.code.initial_arguments import PlainArguments, changed_parameters, plain_arguments
from rayraft.machine.instance import describe_constructor_error
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.raft.types import Entry
from rayraft.ray.constructor_arguments import changed_arguments_error, pickle_initial_class

DIVERGENCE_SEARCH_TIMEOUT_SECONDS = 30.0  # time limit for identifying a nondeterministic command


class Blueprint:
    """Builds objects from the test's own class, not a pickled copy, so patches, breakpoints and coverage work."""

    def __init__(self, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.cls = cls
        self.is_builtin = cls.__module__.startswith("rayraft.")
        self._pickled_class_and_arguments = pickle_initial_class(cls, args, kwargs)
        self._class_state = ClassState(cls, empty=self.is_builtin)
        self._shipped_classes = local_classes(cls, args, kwargs)  # unpickling them would overwrite their methods
        self._initial_state = b""
        self._plain_arguments = PlainArguments({}, [])
        with suppress(TypeError, ValueError):  # `build` reports arguments that do not fit
            self._plain_arguments = plain_arguments(cls, args, kwargs)
        self._global_state = GlobalState(cls, None, empty=True)  # until the constructor has run

    def guard_against_ray_work(self) -> None:
        """Refuse Ray work in commands, as a node does. A test may import Ray at any time, so call this for each one."""
        if "ray" in sys.modules and not self.is_builtin:
            from rayraft.ray.private import call_before_submissions

            call_before_submissions(refuse_ray_work)

    def reset_class_attributes(self) -> None:
        """Undo changes that commands made to class attributes, as a process restart would."""
        self._class_state.restore_attributes({})

    def check_arguments(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise BadConfiguration if the object was created from other arguments."""
        if changed := changed_parameters(self._plain_arguments, self.cls, args, kwargs):
            raise changed_arguments_error(name, changed)

    def build(self) -> ReplicatedMachine:
        """Return the initial state machine. A user's constructor runs only once. Raises BadConfiguration."""
        self.reset_class_attributes()
        if self._initial_state:
            machine = ReplicatedMachine(ObjectMachine(self.cls, names=self._shipped_classes, blank=True))
            with APPLY_CONTEXT.during_init():
                machine.restore(io.BytesIO(self._initial_state))
            machine.initial_state = self._initial_state
            return machine
        machine = self._construct()
        if self.is_builtin:
            return machine
        self._initial_state = snapshot_of(machine)
        self._global_state = GlobalState(self.cls, None)
        self._global_state.check_iterators()
        return self.build()  # a node, too, serves a copy that it has loaded

    def _construct(self) -> ReplicatedMachine:
        _, args, kwargs = loads(self._pickled_class_and_arguments, self._shipped_classes)
        try:
            machine = ObjectMachine(self.cls, args, kwargs, self._shipped_classes)
        except RayraftError:
            raise
        except Exception as error:
            raise BadConfiguration(
                f"{self.cls.__name__} cannot be created from args and kwargs: {describe_constructor_error(error)}"
            ) from error
        machine.snapshots.check_picklable()
        replicated = ReplicatedMachine(machine)
        replicated.sessions.rules = LATEST_RULES
        return replicated

    def _replay(self, entries: list[Entry]) -> tuple[bytes, bytes]:
        """Return the digests of a second replica that has applied ``entries``."""
        second = self.build()
        for entry in entries:
            second.apply(entry)
        return second.digests.for_this_process()

    def _is_reproduced(
        self, entries: list[Entry], digests: tuple[bytes, bytes], context: Callable[[], AbstractContextManager[object]]
    ) -> bool:
        with context():
            replayed = self._replay(entries)
        if replayed == digests or replayed[1] != digests[1]:
            return replayed == digests
        # Only images differ. They may depend on when the object was loaded, which is the same in two replays.
        with context():
            return self._replay(entries) == replayed

    def verify_replay(self, entries: list[Entry], digests: tuple[bytes, bytes]) -> None:
        """Raise StateDiverged unless replaying ``entries`` on a second replica produces these digests."""
        has_changed_globals = bool(self._global_state.changed_values())
        if self._is_reproduced(entries, digests, self._global_state.with_first_values):
            return
        # The test may have patched them, instead of the commands.
        if has_changed_globals and self._is_reproduced(entries, digests, nullcontext):
            return
        difference = None
        with suppress(CommandFailed):
            difference = find_first_divergence(
                self._pickled_class_and_arguments,
                Evidence(self._initial_state, entries),
                timeout_s=DIVERGENCE_SEARCH_TIMEOUT_SECONDS,
            )
        cause = difference or "a command depends on something that has since changed, or a query modified the object"
        raise StateDiverged(
            f"replaying the log of {self.cls.__name__} produces a different state, so its replicas would diverge: "
            f"{cause}. Pass values from outside the object as arguments, and iterate over sets in sorted order. If the "
            "test changes something that commands depend on, for example with mock.patch, start the "
            "object with verify=False"
        )

"""The class and arguments of a sandbox object, used to build replicas and replay logs."""

import io
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import Any

from rayraft.errors import BadConfiguration, CommandFailed, RayraftError, StateDiverged
from rayraft.machine.ambient.settings import ProcessSettings
from rayraft.machine.ambient.submissions import refuse_ray_work
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.checks.determinism import Evidence, find_first_divergence, snapshot_of
from rayraft.machine.code.class_state import ClassState
from rayraft.machine.code.classes import LoadedClass, pack_class, unpack_class
from rayraft.machine.code.compatibility import CompatibilityCheck
from rayraft.machine.code.former_names import ModuleAndName, class_key
from rayraft.machine.code.global_state import GlobalState
from rayraft.machine.code.initial_arguments import PlainArguments, changed_parameters, plain_arguments
from rayraft.machine.code.successors import was_unpickled
from rayraft.machine.instance import describe_constructor_error
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.upgrade_report import edited_code
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.raft.types import Entry
from rayraft.ray.constructor_arguments import changed_arguments_error, pickle_initial_class
from rayraft.testing.own_classes import OwnModules, SandboxMachine, own_class

DIVERGENCE_SEARCH_TIMEOUT_SECONDS = 30.0  # time limit for identifying a nondeterministic command


class Blueprint:
    """Builds objects from the test's own class, not a pickled copy, so patches, breakpoints and coverage work."""

    def __init__(self, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.founding = pickle_initial_class(cls, args, kwargs)
        self._initial_class = self._current_class = own_class(cls, args, kwargs)
        self._later_classes: dict[tuple[bytes, ...], LoadedClass] = {}  # by `_code_in` their packed form
        self._class_states = {cls: ClassState(cls, empty=self.is_builtin)}
        self._initial_state = b""  # after an upgrade, the state at that time
        self.settings = ProcessSettings()
        self._unstable_classes: set[str] = set()  # shared, so that all replicas hash alike
        self._plain_arguments = PlainArguments({}, [])
        with suppress(TypeError, ValueError):  # `build` reports arguments that do not fit
            self._plain_arguments = plain_arguments(cls, args, kwargs)
        self.global_state = GlobalState(cls, None, empty=True)  # until the constructor has run

    @property
    def cls(self) -> type:
        return self._current_class.cls

    @property
    def is_outdated(self) -> bool:
        """Whether the test has imported another version, whose names the methods of this one may now see."""
        modules = self._current_class.names.overlay
        return isinstance(modules, OwnModules) and modules.is_outdated()

    @property
    def is_builtin(self) -> bool:
        return self.cls.__module__.startswith("rayraft.")

    def pack(self, cls: type, successors: Mapping[ModuleAndName, type]) -> bytes:
        """Pack a class for an upgrade. The replicas that load the result get ``cls`` itself."""
        packed = pack_class(cls, successors)
        self._later_classes[_code_in(packed)] = own_class(cls, successors=successors)
        self._class_states.setdefault(cls, ClassState(cls))
        return packed

    def _load_class(self, packed: bytes) -> LoadedClass:
        return replace(self._later_classes[_code_in(packed)], values=unpack_class(packed).values)

    def start_from(self, machine: ReplicatedMachine) -> None:
        """Build later replicas from the state and the class that ``machine`` has now."""
        self._current_class, self._initial_state = machine.machine.instance.loaded_class, snapshot_of(machine)
        self.global_state = GlobalState(self.cls, None, empty=self.is_builtin)

    def guard_against_ray_work(self) -> None:
        """Refuse Ray work in commands, as a node does. A test may import Ray at any time, so call this for each one."""
        if "ray" in sys.modules and not self.is_builtin:
            from rayraft.ray.private import call_before_submissions

            call_before_submissions(refuse_ray_work)

    def reset_class_attributes(self) -> None:
        """Undo changes that commands made to class attributes, as a process restart would."""
        for class_state in self._class_states.values():
            class_state.restore_attributes({})

    def difference_from(self, cls: type) -> str:
        """Describe the current class if ``cls`` is another one or an edited one, and not just imported again."""
        if cls is self.cls:
            return ""
        if class_key(cls) != class_key(self.cls):
            return f"another class in this sandbox, {self.cls.__qualname__}"
        successors = CompatibilityCheck(self._current_class, own_class(cls), []).successors()
        edits = edited_code(self.cls, cls, [pair for pair in successors if was_unpickled(pair[0])])
        return f"other code for {cls.__name__} in this sandbox (edited: {', '.join(edits)})" if edits else ""

    def check_arguments(self, name: str, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise BadConfiguration if the object was created from other arguments."""
        if changed := changed_parameters(self._plain_arguments, cls, args, kwargs):
            raise changed_arguments_error(name, changed)

    def build(self) -> ReplicatedMachine:
        """Return the initial state machine. A user's constructor runs only once. Raises BadConfiguration."""
        self.reset_class_attributes()
        if self._initial_state:
            machine = ReplicatedMachine(self._new_machine(*self._arguments, blank=True))
            with APPLY_CONTEXT.during_init():
                machine.restore(io.BytesIO(self._initial_state))
            machine.initial_state = self._initial_state
            return machine
        machine = self._construct()
        if self.is_builtin:
            return machine
        self.start_from(machine)
        self.global_state.check_iterators()
        return self.build()  # a node, too, serves a copy that it has loaded

    def _new_machine(self, args: Sequence[Any], kwargs: Any, *, blank: bool = False) -> ObjectMachine:
        initial = self._initial_class
        machine = SandboxMachine(initial.cls, args, kwargs, initial.names, blank=blank, settings=self.settings)
        machine.instance.load_class = self._load_class
        machine.unstable_classes = self._unstable_classes
        return machine

    def _construct(self) -> ReplicatedMachine:
        _, args, kwargs = loads(self.founding, self._initial_class.names)
        self._arguments = loads(self.founding, self._initial_class.names)[1:]  # a copy that no object has changed
        try:
            machine = self._new_machine(args, kwargs)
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

    def replay(self, entries: list[Entry]) -> tuple[bytes, bytes]:
        """Return the digests of a second replica that has applied ``entries``."""
        second = self.build()
        second.skip_sleeps(lambda entry: True)
        for entry in entries:
            second.apply(entry)
        return second.digests.for_this_process()

    def _is_reproduced(
        self, entries: list[Entry], digests: tuple[bytes, bytes], context: Callable[[], AbstractContextManager[object]]
    ) -> bool:
        with context():
            replayed = self.replay(entries)
        if replayed == digests or replayed[1] != digests[1]:
            return replayed == digests
        # Only images differ. They may depend on when the object was loaded, which is the same in two replays.
        with context():
            return self.replay(entries) == replayed

    def verify_replay(self, entries: list[Entry], digests: tuple[bytes, bytes]) -> None:
        """Raise StateDiverged unless replaying ``entries`` on a second replica produces these digests."""
        has_changed_globals = bool(self.global_state.changed_values())
        if self._is_reproduced(entries, digests, self.global_state.with_first_values):
            return
        # The test may have patched them, instead of the commands.
        if has_changed_globals and self._is_reproduced(entries, digests, nullcontext):
            return
        difference = None
        with suppress(CommandFailed):
            difference = find_first_divergence(
                self.founding,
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


def _code_in(packed: bytes) -> tuple[bytes, ...]:
    unpacked = unpack_class(packed)
    return unpacked.named, unpacked.pickle, unpacked.sources

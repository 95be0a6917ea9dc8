"""Find a nondeterministic command by replaying the same calls in two fresh processes and comparing states.

The processes differ in what a command must not depend on: the hash seed (and so set order), object addresses, the
process ID, and the clock and random numbers that a module reads when it is imported. Inputs that are the same in both
go undetected: files, the network, environment variables, and values that a global variable retains from earlier calls.
"""

import inspect
import io
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

import msgspec

from rayraft.errors import BadCall, ClassNotLoadable, CommandFailed, StateDiverged
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.calls import Call, decode_call, decode_results, encode_call, unwrap_result, without_envelopes
from rayraft.machine.checks.query_check import QueryWrites
from rayraft.machine.code.class_state import ClassState, class_state_message
from rayraft.machine.code.classes import local_classes, unpack_class
from rayraft.machine.hashing.images import ImageFinder
from rayraft.machine.hashing.linear import linear_digest
from rayraft.machine.hashing.tags import UNTAGGED, TaggedContent
from rayraft.machine.hashing.unstable import unstable_classes
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.recursion import save_to_bytes, with_fixed_limit
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.machine.typed import ActorClass
from rayraft.machine.user_class import unwrap_user_class
from rayraft.machine.wire.requests import (
    LATEST_RULES,
    NEW_SESSION,
    CommandBatch,
    decode_batch,
    encode_batch,
    encode_timer_request,
    pack_calls,
    request_commands,
    request_header,
)
from rayraft.raft.types import Entry, EntryKind
from rayraft.util.annotations import signature_of

STATE_DIGESTS_PER_REPLAY = 32  # each pass searches the segment of the log in which the previous pass found a difference
QUERY_REPEATS = 10  # to recognize a query that samples, whose results cannot be compared
_VARIES = b""
type Observation = dict[str, bytes]  # digests of a call's result, and of each attribute after it
type CallSpec = "tuple[str, Sequence[Any]] | tuple[str, Sequence[Any], dict[str, Any]]"


@dataclass(frozen=True, slots=True)
class Evidence:
    """A snapshot from `ReplicatedMachine.save` (empty for a new object) and the entries applied after it."""

    snapshot: bytes
    entries: list[Entry]


class ReplayWork(NamedTuple):
    """The input of both replay processes."""

    path: list[str]
    founding: bytes  # cloudpickle of (class, args, kwargs)
    evidence: Evidence
    span: tuple[int, int, int]  # first command, last command and stride of the comparison


@dataclass(frozen=True, slots=True)
class ReplayedState:
    """The state after a command, or after ``__init__``."""

    step: int  # the 1-based position among all applied commands; 0 is the new object
    index: int  # of the command's log entry
    call: str  # in Python syntax
    digest: bytes

    def __str__(self) -> str:
        if not self.step:
            return f"{self.call} is not deterministic: running it twice produces different states"
        return f"{self.call} (entry {self.index}) is not deterministic: applying it twice produces different states"


def find_first_divergence(founding: bytes, evidence: Evidence, *, timeout_s: float = 600.0) -> ReplayedState | None:
    """Return the first state in ``evidence`` that differs between two processes, or None.

    ``founding`` is the cloudpickle of (class, args, kwargs). The search takes a few passes. In each, two processes
    apply the entries and hash the state at most `STATE_DIGESTS_PER_REPLAY` times. Raises CommandFailed if the replay
    fails or takes longer than ``timeout_s`` seconds.
    """
    # The states are equal after ``low`` commands.
    low = 0
    high = sum(_count_commands(entry) for entry in evidence.entries)
    deadline = time.monotonic() + timeout_s
    while high:
        stride = max(1, -(-(high - low) // STATE_DIGESTS_PER_REPLAY))
        work = ReplayWork(sys.path, founding, evidence, (low, high, stride))
        states = _replay_twice(work, deadline - time.monotonic())
        for one, other in states:
            if one.digest == other.digest:
                low = one.step
            elif stride == 1 or not one.step:
                return one
            else:
                high = one.step
                break
        else:
            return None
    return None


def _count_commands(entry: Entry) -> int:
    """Return the number of commands in an entry, including duplicates."""
    if entry.kind is not EntryKind.COMMAND or not entry.data:
        return 0
    if not isinstance(requests := decode_batch(entry.data).requests, list):
        return requests.calls
    count = 0
    for request in requests:
        with suppress(msgspec.DecodeError):  # the request was rejected as malformed
            count += len(request_commands(request)) if request_header(request).session != NEW_SESSION else 0
    return count


def _replay_twice(work: ReplayWork, timeout_s: float) -> list[tuple[ReplayedState, ReplayedState]]:
    """Replay the same log in two separate processes and return their recorded states in pairs."""
    data, processes, states = pickle.dumps(work), [_start_replay_process(0), _start_replay_process(1)], []

    def kill() -> None:
        for process in processes:
            process.kill()

    timer = threading.Timer(timeout_s, kill)
    timer.daemon = True
    timer.start()
    try:
        for process in processes:
            process.stdin.write(data)  # type: ignore[union-attr]
            process.stdin.flush()  # type: ignore[union-attr]
        for process in processes:
            states.append(pickle.load(process.stdout))  # type: ignore[arg-type]
    except (OSError, EOFError, pickle.UnpicklingError) as error:
        with suppress(subprocess.TimeoutExpired):  # its pipes close before it has a status
            process.wait(1.0)
        was_stopped = process.returncode in (None, -signal.SIGKILL, -signal.SIGTERM)  # as when its node shuts down
        end = "was stopped" if was_stopped else f"exited with status {process.returncode}"
        raise CommandFailed(f"the commands could not be replayed: the process {end}") from error
    finally:
        timer.cancel()
        kill()
        for process in processes:
            process.communicate()
    return list(zip(*states, strict=True))


def _start_replay_process(number: int) -> subprocess.Popen[bytes]:
    path = os.pathsep.join(filter(None, sys.path))
    return subprocess.Popen(
        [sys.executable, "-m", "rayraft.machine.checks.determinism_child", str(number)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONHASHSEED": str(number + 1), "PYTHONPATH": path},
    )


def describe_command(command: bytes) -> str:
    """Format a command as a Python call."""
    call = decode_call(without_envelopes(command))
    if call.method == UPGRADE_COMMAND:
        return f"the upgrade to {unpack_class(call.args[1]).name}"
    arguments = [_short_repr(value) for value in call.args]
    arguments += [f"{name}={_short_repr(value)}" for name, value in call.kwargs.items()]
    return f"{call.method}({', '.join(arguments)})"


def _short_repr(value: Any, limit: int = 80) -> str:
    try:
        text = repr(value)
    except Exception:
        text = object.__repr__(value)
    return text if len(text) <= limit else text[: limit - 1] + "…"


# --- for users' tests -------------------------------------------------------------------------------------------------


def check_determinism(
    machine: type | ActorClass,
    calls: Sequence[CallSpec],
    *,
    args: Sequence[Any] = (),
    kwargs: dict[str, Any] | None = None,
) -> None:
    """Check in your own tests that a class is deterministic, by running ``calls`` in two fresh processes.

    Each call is (name, args) or (name, args, kwargs). Raises StateDiverged if the two objects differ, naming the first
    command after which they do. It is also raised if commands keep state in class attributes, or if saving and
    restoring a snapshot changes the object. Raises BadCall if a method does not exist or the arguments do not match its
    signature.
    """
    marks = marked_methods(machine := unwrap_user_class(machine))
    planned = _parse_calls(machine, marks, calls)
    commands = {number: encode_call(*call) for number, call in enumerate(planned, 1)}  # a query may run as one too
    entries = [_log_entry_for_call(number, command) for number, command in commands.items()]
    founding = pickle_with_visitor((machine, tuple(args), kwargs or {}))
    build = partial(ObjectMachine, machine, args, kwargs, local_classes(machine, args, kwargs))
    difference = find_first_divergence(founding, Evidence(b"", entries))
    if difference is not None:
        class_state = ClassState(machine)
        constructed = build()
        initial = snapshot_of(ReplicatedMachine(constructed))
        class_state.restore_attributes({})
        # A group constructs once, so start both from the same state if the constructor may be the cause.
        if not difference.step or constructed.services.generators.saved():
            difference = find_first_divergence(founding, Evidence(initial, entries))
    if difference is not None:
        raise StateDiverged(
            f"call {difference.index} of {len(planned)}, {difference.call}, is not deterministic: two processes that "
            "made the same calls have different states after it. It must depend only on the state and its arguments. "
            "Iterate over sets in sorted order, do not use id() or hash(), and pass values from outside the object as "
            "arguments"
        )
    class_state, limit = ClassState(machine), sys.getrecursionlimit()
    try:
        first = build()
        outcome = _check_in_process(first, commands)
        changed = {name for _, name in class_state.changed_attributes()}
        class_state.restore_attributes({})
        if changed:  # it may only be a cache, so rerun without it and expect the same results and state
            fresh, answers = build(), []
            fresh.unstable_classes = first.unstable_classes
            for number, command in commands.items():
                answers.append(_apply_command(fresh, number, command))
                class_state.restore_attributes({})
            if (answers, fresh.linear_digest()) != outcome:
                originals = {name: value for name, value in class_state.original_values.items() if name in changed}
                raise StateDiverged(class_state_message(machine, originals))
        second = build()
        second.unstable_classes = first.unstable_classes
        _check_round_trips(second, planned)
    except StateNotPreserved as error:
        raise StateDiverged(str(error)) from None
    finally:  # leave the caller's process unchanged
        sys.setrecursionlimit(limit)
        class_state.restore_attributes({})
        APPLY_CONTEXT.time = None


def snapshot_of(machine: ReplicatedMachine) -> bytes:
    return save_to_bytes(machine.save)


def _log_entry_for_call(number: int, command: bytes) -> Entry:
    """Build a log entry for one call, without a client session. ``number`` is its index and its time in seconds."""
    return Entry(
        number,
        1,
        EntryKind.COMMAND,
        encode_batch(
            CommandBatch(number * 1000, [encode_timer_request([command])], limits_iteration=True, rules=LATEST_RULES)
        ),
    )


def _apply_command(machine: ObjectMachine, number: int, command: bytes) -> bytes:
    """Apply one command the way a node would apply its log entry, and return the encoded result."""
    APPLY_CONTEXT.time, APPLY_CONTEXT.bootstrap_time, APPLY_CONTEXT.leader_validated_calls = number * 1000, 0, False
    APPLY_CONTEXT.rules, APPLY_CONTEXT.index, APPLY_CONTEXT.draw_count = LATEST_RULES, number, 0
    APPLY_CONTEXT.seed, APPLY_CONTEXT.wall_time = b"", 0
    try:
        with APPLY_CONTEXT.during_users_entry(machine.services):
            return with_fixed_limit(partial(machine.apply, pack_calls([command])))
    except RollbackFailed as error:
        raise ClassNotLoadable(
            f"{describe_command(command)} cannot be rolled back, because the state cannot be unpickled "
            f"({error.__cause__!r}). Check that every object in it survives pickle.loads(pickle.dumps(...))"
        ) from error.__cause__


def _run_query(machine: ObjectMachine, number: int, query: bytes) -> bytes:
    """Run a query as a group would: if it changes the object, undo that and apply it as a command."""
    before = save_to_bytes(machine.save)
    try:
        return machine.query(pack_calls([query]))
    except QueryWrites:
        if machine.query_check.is_dirty:
            machine.restore(io.BytesIO(before))
        return _apply_command(machine, number, query)


def _check_in_process(machine: ObjectMachine, commands: dict[int, bytes]) -> tuple[list[bytes], bytes]:
    """Check that the object is unchanged by a snapshot round trip.

    Return the results of the commands and a digest of the state.
    """
    APPLY_CONTEXT.time = 0
    answers = []
    for number, command in commands.items():
        answers.append(_apply_command(machine, number, command))
        machine.omit_unstable_classes()
    digest = machine.linear_digest()
    before = machine.linear_digest(TaggedContent(UNTAGGED, omits_images=True))
    machine.restore(io.BytesIO(save_to_bytes(machine.save)))
    if machine.linear_digest(TaggedContent(UNTAGGED, omits_images=True)) != before:
        raise StateDiverged(
            "the object is different after it was saved to a snapshot and restored. Check what its __getstate__ "
            "omits, and look for an attribute that changes when it is pickled and unpickled"
        )
    return answers, digest


def _observe(machine: ObjectMachine, calls: list[Call], *, round_trips: bool) -> Iterator[Observation]:
    """Yield what each call does. With ``round_trips``, restore the object from a snapshot before each."""
    APPLY_CONTEXT.time = 0
    for number, call in enumerate(calls, 1):
        if round_trips:
            machine.restore(io.BytesIO(save_to_bytes(machine.save)))
        encoded = encode_call(*call)
        if machine.methods[call.method]:
            replies = [_apply_command(machine, number, encoded)]
        else:
            replies = [_run_query(machine, number, encoded) for _ in range(QUERY_REPEATS)]
        yield {"its result": results_digest(replies), **machine.attribute_digests()}


def results_digest(replies: Iterable[bytes]) -> bytes:
    """Hash the replies to repetitions of one packet. `changed_parts` ignores them if they vary."""
    digests = set(map(_reply_digest, replies))
    return digests.pop() if len(digests) == 1 else _VARIES


def _reply_digest(reply: bytes) -> bytes:
    results = []
    try:
        for result in decode_results(reply):
            results.append(unwrap_result(result))  # those before an exception count too
    except BaseException as error:  # a user's method may raise anything
        results.append(type(error))
    return linear_digest(results, ImageFinder(omits_images=True), omitted=unstable_classes(results))


def changed_parts(plain: Observation, restored: Observation) -> list[str]:
    digests = {name: {plain.get(name), restored.get(name)} for name in plain | restored}
    return [name for name, found in digests.items() if len(found) > 1 and _VARIES not in found]


def describe_loss(changed: list[str]) -> str:
    return (
        f"behaves differently after the object is restored from a snapshot (in {', '.join(changed)}): look for code "
        "that depends on the order of a set, on an object's identity, or on what __getstate__ omits"
    )


def _check_round_trips(machine: ObjectMachine, calls: list[Call]) -> None:
    """Compare a run with snapshots against one without, from the same initial state."""
    initial = save_to_bytes(machine.save)
    plain_run = list(_observe(machine, calls, round_trips=False))
    machine.restore(io.BytesIO(initial))
    runs = zip(calls, plain_run, _observe(machine, calls, round_trips=True), strict=True)
    for number, (call, plain, restored) in enumerate(runs, 1):
        if changed := changed_parts(plain, restored):
            raise StateDiverged(
                f"call {number} of {len(calls)}, {describe_command(encode_call(*call))}, {describe_loss(changed)}"
            )


def _parse_calls(cls: type, methods: Collection[str], calls: Iterable[Any]) -> list[Call]:
    """Validate and normalize ``calls``. Raise BadCall, showing the correct form, for a malformed call."""
    if isinstance(calls, str) or not isinstance(calls, Iterable):
        raise BadCall(f"calls must be a list such as [{_format_call_spec('method', ('argument',))}], not {calls!r}")
    return [_parse_call(cls, methods, f"call {number}", call) for number, call in enumerate(calls, 1)]


def _parse_call(cls: type, methods: Collection[str], which: str, call: Any) -> Call:
    name, *rest = call if isinstance(call, (tuple, list)) and call else (call,)
    if callable(name) and (known := getattr(name, "__name__", None)) in methods:
        raise BadCall(f"{which} must name its method with a string: {known!r}, not {name!r}")
    if not isinstance(name, str) or name not in methods:
        raise BadCall(f"{which}: {cls.__name__} has no command or query {name!r}: use {', '.join(methods)}")
    keywords = rest.pop() if len(rest) > 1 and isinstance(rest[-1], dict) else {}
    if len(rest) != 1 or not isinstance(rest[0], (tuple, list)):
        only_names = len(rest) == 1 and isinstance(rest[0], dict) and not keywords
        meant = _format_call_spec(name, (), rest[0]) if only_names else _format_call_spec(name, tuple(rest), keywords)
        raise BadCall(f"{which}, {call!r}, must have its arguments in a tuple. Write {meant}")
    args = tuple(rest[0])
    owner = (None,) if isinstance(inspect.getattr_static(cls, name), FunctionType) else ()
    signature = signature_of(getattr(cls, name), follow_wrapped=False)
    try:
        signature.bind(*owner, *args, **keywords)
    except TypeError as error:  # the method would never run, so nothing would be checked
        raise BadCall(
            f"{which}, {_format_call_spec(name, args, keywords)}, does not match {name}{signature}: {error}"
        ) from None
    return Call(name, args, keywords)


def _format_call_spec(name: str, args: tuple[Any, ...], kwargs: dict[str, Any] | None = None) -> str:
    return f'("{name}", {args!r}, {kwargs!r})' if kwargs else f'("{name}", {args!r})'

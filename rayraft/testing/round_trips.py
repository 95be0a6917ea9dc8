"""Repeat a test's calls with and without snapshots between them, as `rayraft.check_determinism` does."""

import io
import pickle
from collections.abc import Iterator
from contextlib import suppress

from rayraft.errors import StateDiverged
from rayraft.machine.ambient.output import silenced
from rayraft.machine.checks.determinism import (
    QUERY_REPEATS,
    Observation,
    changed_parts,
    describe_loss,
    results_digest,
    snapshot_of,
)
from rayraft.machine.checks.query_check import QueryWrites
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.raft.types import Entry
from rayraft.testing.blueprint import Blueprint

type Step = Entry | bytes  # a log entry, or a packet of queries

OUTER_STEPS = 50  # at each end of a history; a snapshot before every step would take quadratic time
UNSAVED = StateNotPreserved, TypeError, pickle.PicklingError  # a node would try again after a later command


def check_round_trips(blueprint: Blueprint, history: list[Step]) -> None:
    """Raise StateDiverged if a call behaves differently on an object that was restored from a snapshot."""

    unstable: set[str] = set()  # complete after the first search, so the second hashes both runs alike

    def find_loss(repeats: int) -> str | None:
        runs = []
        for round_trips in (False, True):
            with blueprint.global_state.with_first_values(), silenced():
                second = blueprint.build()
                second.machine.unstable_classes = unstable
                runs.append([*_observe(second, history, repeats, round_trips=round_trips)])
        for (methods, plain), (_, restored) in zip(*runs, strict=False):
            if changed := changed_parts(plain, restored):
                return f"{blueprint.cls.__name__}.{methods} {describe_loss(changed)}"
        return None

    if find_loss(repeats=1) and (loss := find_loss(QUERY_REPEATS)):
        raise StateDiverged(loss)


def _observe(
    second: ReplicatedMachine, history: list[Step], repeats: int, *, round_trips: bool
) -> Iterator[tuple[str, Observation]]:
    """Yield the methods of each step, and what they do."""
    machine = second.machine
    second.skip_sleeps(lambda entry: True)
    machine.query_clock = lambda: second.sessions.time
    with suppress(QueryWrites):  # this object would no longer match the log
        for number, step in enumerate(history):
            is_outer = not OUTER_STEPS <= number < len(history) - OUTER_STEPS
            if is_outer and round_trips:
                with suppress(*UNSAVED):
                    second.restore(io.BytesIO(snapshot_of(second)))
            if isinstance(step, Entry):
                result = b"".join(results_digest([reply[1:]]) for _, reply in second.apply(step))  # without the status
                methods = second.observer.results.commands_between(step.index - 1, step.index)
            elif is_outer:
                result = results_digest(machine.query(step) for _ in range(repeats))
                methods = [*map(second.observer.method_of, machine.decode_packet_calls(step))]
            else:
                continue
            observation = {"its result": result}
            if is_outer:
                with suppress(*UNSAVED):
                    machine.omit_unstable_classes()
                    observation |= machine.attribute_digests()
            yield " or ".join(methods), observation

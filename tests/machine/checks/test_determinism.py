"""Two processes run the same calls. A command that depends on its process is found, and others are not accused."""

import datetime
import os
import random
import sys
import time
import uuid
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.errors import BadCall, CommandFailed, StateDiverged
from rayraft.machine.calls import encode_call
from rayraft.machine.checks import determinism
from rayraft.machine.checks.determinism import Evidence, ReplayedState, check_determinism, find_first_divergence
from rayraft.machine.wire.requests import (
    CommandBatch,
    encode_batch,
    encode_open_session,
    encode_request,
    request_header,
    session_id,
)
from rayraft.raft.types import Entry, EntryKind

random.seed(1)  # a module may seed it, which does not make commands deterministic


class Gallery:
    def __init__(self, start: int = 0) -> None:
        self.seen: list[Any] = [start]
        self.words: set[str] = set()

    @rayraft.command
    def keep(self, value: Any) -> None:
        self.seen.append(value)

    @rayraft.command
    def keep_words(self, text: str) -> int:
        self.words |= set(text.split())
        print("printing does no harm", *self.words)
        return len(self.words)

    @rayraft.command
    def fail(self) -> None:
        raise ValueError(f"not allowed {object()}")

    @rayraft.command
    def first_word(self) -> None:
        self.seen.append(next(iter(self.words)))

    @rayraft.command
    def clock(self) -> None:
        self.seen.append(time.time())

    @rayraft.command
    def today(self) -> None:
        self.seen.append(datetime.datetime.now())

    @rayraft.command
    def dice(self, *, sides: int = 6) -> None:
        self.seen.append([random.randint(1, sides) for _ in range(50)])

    @rayraft.command
    def token(self) -> None:
        self.seen.append(uuid.uuid4().hex)

    @rayraft.command
    def address(self) -> None:
        self.seen.append(id(self.seen))

    @rayraft.command
    def hashed(self, text: str) -> None:
        self.seen.append(hash(text))

    @rayraft.command
    def process(self) -> None:
        self.seen.append(os.getpid())

    @rayraft.command
    def forget(self) -> None:
        self.seen.pop()

    @rayraft.command
    def die(self) -> None:
        os._exit(7)

    @rayraft.query
    def count(self) -> int:
        return len(self.seen)


@pytest.fixture
def agreeing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the two processes agree without starting them, for what is checked afterwards in the caller's own."""
    monkeypatch.setattr(determinism, "find_first_divergence", lambda founding, evidence: None)


# In two processes another one of them comes first in the set, with each version of Python.
WORDS = ("keep_words", ("red green blue white black",))


SOURCES = [
    ("first_word", ()),
    ("clock", ()),
    ("today", ()),
    ("dice", ()),
    ("token", ()),
    ("address", ()),
    ("hashed", ("abc",)),
    ("process", ()),
]


@pytest.mark.long
def test_replay_in_two_processes_exposes_each_source_of_nondeterminism() -> None:
    """The log has the oldest rules, under which clocks and random sources are among them."""
    calls = [WORDS, *(call for source in SOURCES for call in (source, ("forget", ())))]
    founding, evidence = cloudpickle.dumps((Gallery, (), {})), Evidence(b"", log_of(calls))
    states = determinism._replay_twice(determinism.ReplayWork(sys.path, founding, evidence, (0, len(calls), 1)), 60.0)
    differing = [one.call.partition("(")[0] for one, other in states if one.digest != other.digest]
    assert differing == [name for name, _ in SOURCES]


@pytest.mark.long
def test_determinism_check_names_the_first_nondeterministic_call() -> None:
    """Its class is that of a script, and queries count as calls."""

    class Local(Gallery):
        pass

    calls: list[Any] = [("count", ()), ("dice", ()), ("count", ()), ("hashed", (), {"text": "a"}), ("process", ())]
    with pytest.raises(StateDiverged, match=r"call 4 of 5, hashed\(text='a'\)"):
        check_determinism(Local, calls)


class Born(Gallery):
    def __init__(self) -> None:
        super().__init__()
        self.secret = random.random()


@pytest.mark.long
def test_nondeterministic_constructor_passes_because_it_runs_once() -> None:
    check_determinism(Born, [("keep", (number,)) for number in range(100)])


@pytest.mark.long
def test_divergence_search_reports_a_nondeterministic_constructor() -> None:
    found = find_first_divergence(cloudpickle.dumps((Born, (), {})), Evidence(b"", log_of([("keep", (1,))])))
    assert str(found) == "__init__ is not deterministic: running it twice produces different states"


@pytest.mark.long
def test_deterministic_class_passes_the_check_despite_sets_and_exceptions() -> None:
    calls: list[Any] = [("keep", (number,)) for number in range(50)]
    check_determinism(Gallery, [*calls, WORDS, ("fail", ()), ("keep", ({"a", "b"},))], kwargs={"start": 5})
    check_determinism(Gallery, [], args=(5,))


@pytest.mark.usefixtures("agreeing")
def test_determinism_check_preserves_the_callers_recursion_limit() -> None:
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(limit + 777)
    try:
        check_determinism(Gallery, [("keep", (1,))])
        assert sys.getrecursionlimit() == limit + 777
    finally:
        sys.setrecursionlimit(limit)


@pytest.mark.usefixtures("agreeing")
def test_determinism_check_detects_a_lossy_snapshot_round_trip() -> None:
    with pytest.raises(StateDiverged, match="__getstate__"):
        check_determinism(Half, [("keep", (1,)), ("keep", (2,))])


class Half(Gallery):
    """Its digest is of what it saves, but it restores something else."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self.seen = self.seen[:1]


def test_determinism_check_rejects_an_unknown_method() -> None:
    with pytest.raises(BadCall, match="no_such_thing"):
        check_determinism(Gallery, [("no_such_thing", ())])


@pytest.mark.parametrize(
    ("calls", "right"),
    [
        ([("keep", "a", {})], r"""call 1, .* in a tuple. Write \("keep", \('a',\)\)$"""),
        ([("keep", (1,)), ("keep", 1)], r'call 2, .*\("keep", \(1,\)\)$'),
        ([("keep", 1, 2)], r'\("keep", \(1, 2\)\)$'),
        ([("keep",)], r'\("keep", \(\)\)$'),
        (["clock"], r'\("clock", \(\)\)$'),
        ([("keep", {"value": 1})], r"""\("keep", \(\), \{'value': 1\}\)$"""),
        ([("keep", {1})], r'\("keep", \(\{1\},\)\)$'),
        ([(Gallery.keep, (1,))], "with a string: 'keep'"),
        ([(Gallery().keep, (1,))], "with a string: 'keep'"),
        ([("keep", ())], r"call 1, \(.keep., \(\)\), does not match keep\(.*missing a required argument: 'value'"),
        ([("keep", (), {"sides": 1})], "does not match"),
        ("keep", "calls must be a list"),
        (("keep", ("a",)), r'\("keep", \(\)\)$'),
        ([(7, ())], "no command or query 7: use "),
    ],
)
def test_malformed_call_is_rejected_with_the_correct_form_suggested(calls: Any, right: str) -> None:
    with pytest.raises(BadCall, match=right):
        check_determinism(Gallery, calls)


class Nosy(Gallery):
    @rayraft.query
    def look(self, limit: int) -> int:
        if len(self.seen) > limit:
            self.seen.append("looked")
        return len(self.seen)


@pytest.mark.usefixtures("agreeing")
def test_determinism_check_accepts_a_query_that_changes_the_object() -> None:
    calls: list[Any] = [("count", ()), ("look", (1,)), ("keep", (1,)), ("count", ()), ("look", (2,))]
    check_determinism(Nosy, [*calls, ("look", (1,)), ("count", ())])


def test_divergence_search_raises_if_a_replay_process_dies_or_times_out() -> None:
    with pytest.raises(CommandFailed, match="status"):
        check_determinism(Gallery, [("die", ())])
    machine = cloudpickle.dumps((Gallery, (), {}))
    hanging = Evidence(b"", log_of([("keep", (1,))]))
    with pytest.raises(CommandFailed):
        find_first_divergence(machine, hanging, timeout_s=0.0)


def log_of(calls: list[tuple[str, tuple[Any, ...]]]) -> list[Entry]:
    requests = [encode_open_session(1, 1 << 40)]
    session = session_id(request_header(requests[0]).number, index=1, position=0)
    for number, (name, args) in enumerate(calls, 1):
        call = encode_call(name, args, {})
        requests.append(encode_request(session, number, 0, [call]))
    return [
        Entry(index, 1, EntryKind.COMMAND, encode_batch(CommandBatch(0, [request])))
        for index, request in enumerate(requests, 1)
    ]


@pytest.mark.long
def test_divergence_search_finds_one_nondeterministic_command_among_many() -> None:
    calls: list[tuple[str, tuple[Any, ...]]] = [("keep", (number,)) for number in range(2000)]
    calls[1499] = ("token", ())
    found = find_first_divergence(cloudpickle.dumps((Gallery, (), {})), Evidence(b"", log_of(calls)))
    assert found is not None
    assert (found.step, found.index, found.call) == (1500, 1501, "token()")


def test_divergence_search_finds_the_command_at_any_log_position(monkeypatch: pytest.MonkeyPatch) -> None:
    log = log_of([("count", ())] * 2000)

    def replay(work: determinism.ReplayWork, timeout_s: float) -> list[tuple[ReplayedState, ...]]:
        low, high, stride = work.span
        steps = [*range(low + stride, high, stride), high]
        assert len(steps) <= determinism.STATE_DIGESTS_PER_REPLAY, "each state costs a digest"
        return [tuple(ReplayedState(step, step, "", bytes([step >= place and i])) for i in (0, 1)) for step in steps]

    monkeypatch.setattr(determinism, "_replay_twice", replay)
    for place in (1, 2, 31, 32, 33, 63, 64, 1024, 1025, 1999, 2000, 2001):
        found = find_first_divergence(b"", Evidence(b"", log))
        assert (found.step if found else 2001) == place


def test_divergence_search_counts_a_duplicate_request_once() -> None:
    log = log_of([("keep", (1,)), ("token", ())])
    again = [log[0], log[1], Entry(3, 1, EntryKind.COMMAND, log[1].data), Entry(4, 1, EntryKind.COMMAND, log[2].data)]
    found = find_first_divergence(cloudpickle.dumps((Gallery, (), {})), Evidence(b"", again))
    assert found is not None
    assert (found.step, found.index, found.call) == (2, 4, "token()")


def test_divergence_search_skips_replay_for_a_log_without_commands() -> None:
    entries = [Entry(1, 1, EntryKind.NOOP), Entry(2, 1, EntryKind.DIGEST)]
    assert find_first_divergence(b"not even looked at", Evidence(b"", entries)) is None

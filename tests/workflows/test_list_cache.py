"""The cache of list arguments changes neither a call's hash nor the mutations that are recorded."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import enum
import random
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any

import pytest

from rayraft.machine.hashing.digest import digest_of
from rayraft.workflows.values import lists
from rayraft.workflows.values.call_identity import ImplicitStepInputs, call_hash
from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.lists import Block, ListCache
from rayraft.workflows.values.mutations import ArgumentMutationTracker
from tests.coordination.seeded import check_each
from tests.soak import Seeds


class Role(str, enum.Enum):
    USER = "user"


@dataclasses.dataclass
class Message:
    role: Any
    content: Any


@dataclasses.dataclass(slots=True)
class Slotted:
    role: Any
    content: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    role: Any
    content: Any


class Key(str):
    """It equals a plain string, but is hashed differently."""


LEAVES = ["user", Role.USER, 1, True, 1.0, None, b"x", datetime(2026, 1, 1, tzinfo=timezone.utc)]


def random_value(rng: random.Random, depth: int = 2) -> Any:
    if not depth or rng.random() < 0.2:
        return bytearray(b"x") if rng.random() < 0.005 else rng.choice(LEAVES)
    containers: list[Any] = [lambda *both: both, lambda *both: [*both], lambda a, b: {"role": a, "content": b}]
    make = rng.choice([Message, Slotted, Frozen, *containers])
    return make(random_value(rng, depth - 1), random_value(rng, depth - 1))


def random_object(rng: random.Random, messages: list[Any]) -> Any:
    value = rng.choice(messages)
    inner = value.get("content") if type(value) is dict else getattr(value, "content", None)
    return inner if inner is not None and rng.random() < 0.5 else value


def mutate(rng: random.Random, messages: list[Any]) -> None:
    value, other, new = random_object(rng, messages), random_object(rng, messages), random_value(rng, rng.randrange(2))
    mutations: list[Callable[[], Any]] = [
        lambda: value.__setitem__(0 if type(value) is list else "role", new),
        lambda: value.append(new),
        lambda: other.append(value.pop()),
        lambda: value.update(role=value.pop("role")),
        lambda: value.update(text=value.pop("content")),
        lambda: value.update({Key("content"): value.pop("content")}),
        lambda: object.__setattr__(value, "content", new) if dataclasses.is_dataclass(value) else None,
        lambda: type(value) is Message and vars(value).update(role=vars(value).pop("role")),
        lambda: messages.insert(rng.randrange(len(messages)), value),
        lambda: messages.append(messages.pop(rng.randrange(len(messages)))),
    ]
    for mutation in rng.sample(mutations, 2):
        with suppress(AttributeError, IndexError, KeyError, TypeError):
            mutation()


def track(args: tuple[Any, ...], others: list[Any], cache: ListCache | None, **options: Any) -> tuple[bytes, Any]:
    hashed = call_hash("ask", args, {}, lists=cache)
    snapshots = options.get("snapshots", True)
    return hashed.hash, ArgumentMutationTracker(hashed.hashed_arguments, [*args, *others], set(), snapshots=snapshots)


def compare_with_uncached(seed: int) -> None:
    rng, cache, classes = random.Random(seed), ListCache(), Classes()
    messages = [random_value(rng) for _ in range(10)]
    for _ in range(15):
        messages.append(random_value(rng))
        if rng.random() < 0.3:
            mutate(rng, messages)
        one = random_object(rng, messages)
        args, others = rng.choice(
            [((messages,), []), (({"all": messages[:]}, one), []), ((messages,), [one]), ((one,), [messages])]
        )
        inputs = args, others
        replicas = [copy.deepcopy(inputs) for _ in range(2)]
        (digest, cached), (expected_digest, plain) = track(*inputs, cache), track(*inputs, None)
        assert digest == expected_digest, "hash"
        assert cached.object_ids() == {*plain.nodes}
        if rng.random() < 0.5:
            mutate(rng, messages)
        result = rng.choice([None, random_object(rng, messages), [random_object(rng, messages)]])
        patches = [sorted(each.changes(), key=lambda patch: id(patch[0])) for each in (cached, plain)]
        assert [id(patch[0]) for patch in patches[0]] == [id(patch[0]) for patch in patches[1]], "patches"
        replayed = []
        # Each tracker's record is replayed by the other kind, because workers of two versions may share a run.
        for tracker, changes, replica, reader in zip(
            (cached, plain), patches, replicas, (None, ListCache()), strict=True
        ):
            data, is_watched = tracker.dumps(classes, result, changes)
            replaying = [track(*replica, reader, snapshots=False) for _ in range(2)][-1][1]
            objects = track(*replica, None)[1].nodes
            value = replaying.replay(classes, data, concurrent=False) if is_watched else classes.loads(data)
            is_alias = [id(each) in objects for each in (value, *(value if type(value) is list else ()))]
            replayed.append((digest_of((replica, value)), is_watched, is_alias))
        assert replayed[0] == replayed[1], "replay"
        cache.check()


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lists, "BLOCK_ITEMS", 4)
    monkeypatch.setattr(lists, "MAX_BLOCK_BYTES", 50_000)


@pytest.mark.long
@pytest.mark.usefixtures("small_blocks")
def test_list_cache_does_not_change_step_argument_hashes_or_replay_results(seeds: Seeds) -> None:
    check_each(seeds(6, soak=60), compare_with_uncached)


@pytest.mark.usefixtures("small_blocks")
def test_comparison_with_uncached_hashing_detects_a_planted_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Block, "is_unchanged", lambda _: True)
    with pytest.raises(AssertionError, match=r"seed \d+: AssertionError"):
        check_each(range(20), compare_with_uncached)


def conversation(length: int, make: Any = dict) -> list[Any]:
    return [make(role="user", content=f"message {number}") for number in range(length)]


def warm_cache(messages: list[Any]) -> ListCache:
    cache = ListCache()
    for _ in range(2):
        call_hash("ask", (messages,), {}, lists=cache)
    return cache


@pytest.mark.parametrize(
    ("items", "change"),
    [
        ([{"a": 1}], lambda item: item.update(a=True)),
        ([{"a": "user"}], lambda item: item.update(a=Role.USER)),
        ([{"a": 1, "b": 1}], lambda item: item.update(a=item.pop("a"))),
        ([{"a": 1}], lambda item: item.update({Key("a"): item.pop("a")})),
        ([{"a": 1, "b": 2}, {}], lambda item, empty: empty.update(b=item.pop("b"))),
        ([[1], []], lambda item, empty: empty.append(item.pop())),
        ([Message(1, 1)], lambda item: setattr(item, "__dict__", {"role": 2})),
        ([Slotted(1, 1)], lambda item: delattr(item, "role")),
        ([[bytearray(1)]], lambda item: item[0].append(1)),
        ([[]], lambda item: item.append(item)),
    ],
)
def test_editing_an_item_of_a_cached_step_argument_changes_its_hash(items: list[Any], change: Any) -> None:
    cache = warm_cache(messages := [*conversation(20), *items])
    before, tracker = track((messages,), [], cache)
    change(*items)
    assert tracker.changes()
    assert before != track((messages,), [], cache)[0] == track((messages,), [], None)[0]


def test_argument_mutation_made_before_an_async_step_starts_is_not_attributed_to_the_step() -> None:
    cache = warm_cache(messages := conversation(20))
    hashed = call_hash("ask", (messages,), {}, lists=cache).hashed_arguments
    messages[0]["content"] = "edited"

    async def start() -> Any:
        return ArgumentMutationTracker(hashed, [messages], set(), snapshots=True).changes()

    assert asyncio.run(start()) == []


def test_object_shared_by_two_steps_is_detected_even_inside_a_cached_list() -> None:
    cache, inputs = warm_cache(messages := conversation(20)), ImplicitStepInputs()
    whole, part, unrelated = (track((each,), [], cache)[1] for each in (messages, messages[3], {"role": "user"}))
    for first, second in ((whole, part), (part, whole)):
        with inputs.track_shared_objects(first):
            assert inputs.is_shared(second)
            assert not inputs.is_shared(unrelated)
        assert not inputs.is_shared(second)
    assert whole.reaches(messages[3])


def test_the_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lists, "MAX_CACHE_BYTES", 30_000)
    cache = ListCache()
    for messages in [conversation(length) for length in (20, 30, 40, 200)]:
        assert len({track((messages,), [], each)[0] for each in (cache, cache, cache, None)}) == 1
        cache.check()


@pytest.mark.parametrize("make", [dict, Message, Slotted, Frozen])
def test_cached_list_items_add_no_per_item_python_calls(make: Any) -> None:
    def calls(length: int) -> int:
        cache, events = warm_cache(messages := conversation(length, make)), []
        messages += conversation(1, make)
        sys.setprofile(lambda _, event, __: events.append(event))
        try:
            track((messages,), [], cache)[1].changes()
        finally:
            sys.setprofile(None)
        return events.count("call")

    assert calls(1000) - calls(100) < 100

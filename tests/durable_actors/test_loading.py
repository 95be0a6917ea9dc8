"""Whose state a durable actor loads, and how it deals with changed classes, rivals and mistakes."""

import asyncio
import dataclasses
import random
import threading

import pytest
import ray

import rayraft
from rayraft.machine.sharding.routes import slot_for_key
from tests.durable_actors.support import ProcessEnded


def counter_class(*names, **options):
    @rayraft.durable(*names or ["total"], store="actors", transient={"calls"} - {*names}, **options)
    class Counter:
        def __init__(self, label=""):
            self.label = label
            self.total = 0
            self.calls = 0
            self.seen_by_hook = None

        def __rayraft_restored__(self):
            self.seen_by_hook = self.total

        def add(self, amount=1):
            self.total += amount
            self.calls += 1
            return self.total

        @rayraft.query
        def read(self):
            return self.total

    return Counter


Counter = counter_class()


def test_a_plain_instance_needs_neither_ray_nor_a_store():
    counter = Counter()
    assert [counter.add(), counter.add(), rayraft.save(counter)] == [1, 2, None]
    assert type(counter) is Counter


def test_the_hook_runs_only_after_a_stored_state_has_replaced_the_attributes(fake):
    first = fake.start(Counter)
    fake.call(first.add, 5)
    second = fake.start(Counter)
    assert (first.seen_by_hook, second.seen_by_hook, second.calls) == (None, 5, 0)


def test_random_initial_values_are_saved_before_the_first_call(fake):
    @rayraft.durable("token", store="actors")
    class Token:
        def __init__(self):
            self.token = random.getrandbits(128)

    assert fake.start(Token).token == fake.start(Token).token


def test_a_new_attribute_keeps_its_initial_value_and_a_dropped_one_stays_stored(fake, caplog):
    fake.call(fake.start(Counter).add, 5)
    other = fake.start(counter_class("calls"))
    assert (other.total, other.calls) == (0, 0)
    assert "They stay stored: total" in caplog.text
    fake.call(other.add, 0)
    both = fake.start(counter_class("total", "calls"))
    assert (both.total, both.calls) == (5, 1)


def test_attributes_keep_sharing_objects_and_referring_to_the_actor(fake):
    @rayraft.durable("first", "items", store="actors")
    class Linked:
        def __init__(self):
            self.first = {"parent": self}
            self._queue = asyncio.Queue()
            self._queue.put_nowait(self.first)

        @property
        def items(self):
            return [*self._queue._queue]

        @items.setter
        def items(self, items):
            self._queue = asyncio.Queue()
            for item in items:
                self._queue.put_nowait(item)

    fake.start(Linked)
    restarted = fake.start(Linked)
    assert restarted.items[0] is restarted.first
    assert restarted.first["parent"] is restarted


def test_subclasses_and_inherited_methods_save(fake):
    class Base:
        def __init_subclass__(cls, flavor="", **options):
            super().__init_subclass__(**options)
            cls.flavor = flavor

        def reset(self):
            self.total = -1

    @rayraft.durable("label", store="actors")
    class Labelled(Counter, Base):
        def relabel(self):
            self.label = "new"

    class Plain(Labelled, flavor="mint"):
        def double(self):
            self.total *= 2

    actor = fake.start(Plain)
    for method in actor.reset, actor.relabel, actor.double:
        fake.call(method)
        assert fake.store.get("durable/{actor}/outcomes/0")
    restarted = fake.start(Plain)
    assert (restarted.total, restarted.label, Plain.flavor) == (-2, "new", "mint")


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True}])
@pytest.mark.parametrize("is_outside", [False, True])
def test_a_dataclass_works_with_the_decorators_in_either_order(fake, options, is_outside):
    class Log:
        lines: list = dataclasses.field(default_factory=list)

        def write(self, line):
            self.lines.append(line)

    decorators = [dataclasses.dataclass(**options), rayraft.durable("lines", store="actors")]
    for decorator in decorators[:: -1 if is_outside else 1]:
        Log = decorator(Log)
    fake.call(fake.start(Log).write, "a")
    assert fake.start(Log).lines == ["a"]


def test_keys_keep_actors_apart_and_in_one_slot(fake):
    cls = counter_class(key=lambda self: self.label)
    labels = ["a", "a}/state", "}", "{a}", "%7D", "größe"]
    for amount, label in enumerate(labels):
        fake.call(fake.start(cls, label, actor_id=label).add, amount + 1)
    assert [fake.start(cls, label, actor_id=label).total for label in labels] == [1, 2, 3, 4, 5, 6]
    assert len({slot_for_key(key) for key, _ in fake.store.scan()}) == len(labels)


def test_the_old_process_of_a_restarted_actor_ends_at_its_next_save(fake):
    old = fake.start(Counter)
    new = fake.start(Counter)
    with pytest.raises(ProcessEnded):
        fake.call(old.add, 100)
    assert fake.call(new.add) == 1


def test_a_replaced_actor_names_its_successor_and_never_takes_the_state_back(fake):
    old = fake.start(Counter)
    new = fake.start(Counter, actor_id="second")
    for method in old.add, old.read:
        with pytest.raises(rayraft.StaleFence, match="taken over by the actor second"):
            fake.call(method)
    with pytest.raises(rayraft.StaleFence, match="taken over by the actor second"):
        fake.start(Counter, actor_id="first")
    assert fake.call(new.add) == 1


def test_deleting_the_keys_resets_the_state_and_stops_a_running_actor(fake):
    actor = fake.start(Counter)
    fake.call(actor.add)
    for key, _ in fake.store.scan("durable/{actor}/"):
        fake.store.delete(key)
    with pytest.raises(rayraft.StaleFence, match="was deleted"):
        fake.call(actor.add)
    assert fake.start(Counter).total == 0


class Fragile:
    is_broken = False

    def __setstate__(self, state):
        if self.is_broken:
            raise ImportError("no module named 'gone'")


def test_a_state_that_cannot_be_loaded_stops_the_new_actor_and_not_the_old(fake, monkeypatch):
    old = fake.start(counter_class("total", "label"), fragile := Fragile())
    fragile.has_state = True
    fake.call(old.add)
    before = fake.store.scan()
    monkeypatch.setattr(Fragile, "is_broken", True)
    with pytest.raises(rayraft.Unreadable, match=r"gone.*rayraft delete actors --actor actor"):
        fake.start(Counter, actor_id="second")
    assert fake.store.scan() == before
    monkeypatch.setattr(Fragile, "is_broken", False)  # the old process has the old code
    assert fake.call(old.add) == 2


@pytest.mark.parametrize(
    ("attributes", "options", "message"),
    [
        ((object,), {"store": "actors"}, "names of the attributes"),
        ((["a", "b"],), {"store": "actors"}, "names of the attributes"),
        (("a",), {}, "needs store="),
        (("a",), {"store": "actors", "key": ""}, "non-empty string"),
        (("a",), {"store": "actors", "lock": threading.Lock()}, "name of an attribute"),
    ],
)
def test_invalid_arguments_are_refused(attributes, options, message):
    with pytest.raises(rayraft.BadConfiguration, match=message):
        rayraft.durable(*attributes, **options)


def test_the_wrong_order_of_decorators_is_refused():
    with pytest.raises(rayraft.BadConfiguration, match="below @ray"):
        rayraft.durable("total", store="actors")(ray.remote(type("Plain", (), {})))


@pytest.mark.parametrize(
    ("names", "options", "members", "message"),
    [
        (["totl"], {}, {}, "Did you mean 'total'"),
        (["add"], {}, {}, "a method or a property"),
        (["size"], {}, {"size": property(lambda self: 1)}, "size.setter"),
        ([], {"lock": "mutex"}, {"mutex": asyncio.Lock()}, "Coroutines need no lock="),
        ([], {"key": lambda self: None}, {}, "non-empty string"),
        ([], {}, {"__rayraft_restored__": asyncio.sleep}, "not async def"),
        ([], {}, {"take": rayraft.command(when=lambda self: True)(lambda self: 0)}, "only a replicated object"),
    ],
)
def test_a_class_that_could_not_keep_its_state_is_refused(fake, names, options, members, message):
    with pytest.raises(rayraft.BadConfiguration, match=message):
        fake.start(type("Mistaken", (counter_class(*names, **options),), members))
    assert fake.store.count() == 0


def test_an_actor_without_a_name_or_key_is_refused(fake):
    fake.name = ""
    with pytest.raises(rayraft.BadConfiguration, match="neither a name nor a key"):
        fake.start(Counter)


def test_a_store_of_another_class_is_refused(fake):
    fake.sandbox.start(rayraft.Coordinator, name="locks")
    with pytest.raises(rayraft.BadConfiguration, match="must be a KeyValue"):
        fake.start(rayraft.durable("total", store="locks")(type("Other", (Counter,), {})))


def test_save_refuses_a_class_that_is_not_durable():
    with pytest.raises(rayraft.BadCall, match="takes self in a class with"):
        rayraft.save(object())

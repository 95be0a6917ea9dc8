"""Every attribute of a durable actor is saved, transient or constant, or else the actor is refused."""

import asyncio
import dataclasses
import functools
import logging
import pickle
import re
import threading
from pathlib import Path

import pytest

import rayraft
from rayraft.durable_actors.declaration import Declaration


def make(*names, body=None, **options):
    """Return a class whose attributes are the entries of ``body()``, and whose calls run any function."""

    class Actor:
        def __init__(self):
            self.jobs = []
            vars(self).update(body(self) if body else {})

        def run(self, function):
            return function(self)

    return rayraft.durable(*names, store="actors", **options)(Actor)


def assign(**values):
    return lambda self: vars(self).update(values)


def suggestion(error):
    return re.search(r"@(rayraft\.durable\(.*\))", str(error.value))[1]


def test_without_names_all_but_the_transient_attributes_are_saved(fake):
    cls = make(body=lambda self: {"count": 0, "cache": {}, "gone": 1}, transient="cache")
    actor = fake.start(cls)
    fake.call(actor.run, assign(count=2, cache={"a": 1}, late=[3]))
    fake.call(actor.run, lambda self: delattr(self, "gone"))
    for _ in range(2):
        assert vars(fake.start(cls)) == {"jobs": [], "count": 2, "cache": {}, "late": [3]}
    newer = make(body=lambda self: {"count": 0, "added": "initial"}, transient=["late"])
    assert vars(fake.start(newer)) == {"jobs": [], "count": 2, "added": "initial"}


def test_locks_and_handles_from_the_constructor_are_not_replaced(fake):
    made = []

    def body(self):
        made.append({"lock": threading.Lock(), "ready": threading.Condition(), "store": fake.sandbox.connect("actors")})
        return made[-1]

    cls = make(body=body, lock="lock")
    fake.start(cls)
    restarted = fake.start(cls)
    assert all(getattr(restarted, name) is made[1][name] for name in ("ready", "store"))
    with made[1]["lock"]:  # the named lock gets a wrapper
        assert restarted.lock.locked()


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True}, {"frozen": True, "slots": True}])
def test_the_fields_of_a_dataclass_are_saved(fake, options):
    @rayraft.durable(store="actors")
    @dataclasses.dataclass(**options)
    class Log:
        lines: list = dataclasses.field(default_factory=list)
        count: int = 0

        def write(self, line):
            self.lines.append(line)
            object.__setattr__(self, "count", self.count + 1)

    fake.call(fake.start(Log).write, "a")
    assert dataclasses.astuple(fake.start(Log)) == (["a"], 1)


def test_private_and_empty_slots_are_saved(fake):
    @rayraft.durable(store="actors")
    class Slotted:
        __slots__ = ("__secret", "early", "late")

        def __init__(self):
            self.__secret = self.early = 0

        def change(self):
            self.__secret = self.late = 1
            del self.early

    fake.call(fake.start(Slotted).change)
    restarted = fake.start(Slotted)
    assert (restarted._Slotted__secret, restarted.late, hasattr(restarted, "early")) == (1, 1, False)


@pytest.mark.long
@pytest.mark.parametrize("names", [(), ("layer", "steps", "optimizer")])
def test_a_module_can_be_the_actor(fake, names):
    torch = pytest.importorskip("torch")

    @rayraft.durable(*names, store="actors", transient="frozen")
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)
            self.frozen = torch.nn.Linear(2, 1)
            self.register_buffer("steps", torch.zeros(1))
            self.optimizer = torch.optim.SGD(self.layer.parameters(), lr=0.1)

        def step(self):
            self.layer(torch.ones(2)).backward()
            self.optimizer.step()
            self.steps += 1

    model = fake.start(Model)
    fake.call(model.step)
    restarted = fake.start(Model)
    same = {name for name, value in restarted.state_dict().items() if value.equal(model.state_dict()[name])}
    assert same == {"layer.weight", "layer.bias", "steps"}
    assert restarted.optimizer.param_groups[0]["params"][0] is restarted.layer.weight


def test_an_actor_that_is_a_container_is_refused(fake):
    with pytest.raises(rayraft.BadConfiguration, match="itself a container"):
        fake.start(rayraft.durable(store="actors")(type("Registry", (dict,), {"__init__": lambda self: None})))


def test_a_subclass_decides_about_the_attributes_that_it_mentions(fake):
    base = make(body=lambda self: {"a": 0, "b": 0, "c": 0}, transient=["a", "b"])
    cls = rayraft.durable("a", store="actors", transient="c")(type("Sub", (base,), {}))
    fake.call(fake.start(cls).run, assign(jobs=[1], a=1, b=1, c=1))
    assert vars(fake.start(cls)) == {"jobs": [1], "a": 1, "b": 0, "c": 0}


def test_a_mutable_attribute_is_refused_at_the_start_with_a_decorator_that_works(fake):
    def body(self):
        return {"name": "a", "alias": self.jobs, "push": self.jobs.append, "rows": (row for row in "ab")}

    cls = make("jobs", body=body, key=lambda self: f"user-{self.name}")
    with pytest.raises(rayraft.BadConfiguration, match=r"self\.alias, self\.push, self\.rows,") as error:
        fake.start(cls)
    assert fake.store.count() == 0
    assert suggestion(error) == (
        'rayraft.durable("jobs", "alias", "push", store="actors", '
        """key=lambda self: f'user-{self.name}', transient=["rows"])"""
    )
    cls = eval(suggestion(error))(cls)
    fake.start(cls)
    restarted = fake.start(cls)
    restarted.push(1)
    assert restarted.jobs == restarted.alias == [1]


@pytest.mark.parametrize(
    "change", [assign(last_id=1), assign(last_id=False), assign(late=1), lambda self: delattr(self, "last_id")]
)
def test_the_call_that_rebinds_a_constant_is_refused_and_saves_nothing(fake, change):
    cls = make("jobs", body=lambda self: {"last_id": 0})
    actor = fake.start(cls)
    for function in lambda self: (self.jobs.append(1), change(self)), len_of_jobs:
        with pytest.raises(rayraft.BadCall, match="would lose the value") as error:
            fake.call(actor.run, function)
    cls = eval(suggestion(error))(cls)
    actor = fake.start(cls)
    assert actor.jobs == []
    fake.call(actor.run, change)
    assert repr(sorted(vars(fake.start(cls)).items())) == repr(sorted(vars(actor).items()))


def len_of_jobs(self):
    return len(self.jobs)


@dataclasses.dataclass(frozen=True)
class Settings:
    sizes: tuple


def test_constants_and_locks_need_no_mention(fake):
    def body(self):
        values = [1.5, None, Path("a"), Settings((1, "b")), logging.getLogger("a"), re.compile("a"), len, len_of_jobs]
        values += [self.run, lambda: self.jobs, functools.partial(max, 1), threading.RLock(), asyncio.Lock()]
        return {f"value_{number}": value for number, value in enumerate(values)}

    actor = fake.start(make("jobs", body=body))
    fake.call(actor.run, assign(value_0=float("1.5"), value_1=asyncio.Lock(), jobs=[1]))
    assert fake.start(make("jobs", body=body)).jobs == [1]


@pytest.mark.parametrize("value", [([],), Settings([]), functools.partial(max, []), iter("a").__next__])
def test_a_value_that_only_looks_immutable_is_refused(fake, value):
    with pytest.raises(rayraft.BadConfiguration, match=r"self\.value"):
        fake.start(make("jobs", body=lambda self: {"value": value}))


def test_what_a_named_property_reads_is_saved_through_it(fake):
    class Backed(make("jobs", body=lambda self: {"_total": 0, "other": 0})):
        total = property(lambda self: self._total, lambda self, total: setattr(self, "_total", total))

    cls = rayraft.durable("total", store="actors")(Backed)
    fake.call(fake.start(cls).run, assign(_total=3))
    restarted = fake.start(cls)
    assert restarted.total == 3
    with pytest.raises(rayraft.BadCall, match=r"has changed self\.other,"):
        fake.call(restarted.run, assign(_total=4, other=1))


def test_the_hook_may_bind_attributes_that_are_not_saved(fake):
    class Indexed(make("jobs", body=lambda self: {"size": 0})):
        def __rayraft_restored__(self):
            self.size = len(self.jobs)
            self.index = set(self.jobs)

    fake.call(fake.start(Indexed).run, assign(jobs=[1]))
    assert fake.call(fake.start(Indexed).run, lambda self: (self.size, self.index)) == (1, {1})


def tickets(*names, limit=5):
    @rayraft.durable(*names, store="actors")
    class Tickets:
        last = total = own = 0
        issued = {"numbers": []}  # noqa: RUF012
        LIMITS = {"daily": [limit]}  # noqa: RUF012

        def issue(self):
            type(self).last += 1
            Tickets.total += 1
            self.own += 1
            self.issued["numbers"].append(self.last)
            return (
                type(self).last,
                Tickets.total,
                self.own,
                Tickets.own,
                self.issued["numbers"][:],
                self.LIMITS["daily"],
            )

    return Tickets


@pytest.mark.parametrize("names", [(), ("last", "total", "own", "issued")])
def test_class_attributes_that_change_are_restored_in_the_class(fake, names):
    for _ in range(2):
        fake.call(fake.start(tickets(*names)).issue)
        fake.start(tickets(*names))
    assert fake.call(fake.start(tickets(*names, limit=6)).issue) == (3, 3, 3, 0, [1, 2, 3], [6])


def test_a_class_attribute_that_changes_must_be_named(fake):
    with pytest.raises(rayraft.BadCall) as error:
        fake.call(fake.start(tickets("own")).issue)
    assert suggestion(error) == 'rayraft.durable("own", "last", "total", "issued", store="actors")'


class Counted:
    dumps = 0

    def __reduce__(self):
        Counted.dumps += 1
        return Counted, ()


def test_a_dropped_attribute_is_not_pickled_again_and_transient_deletes_it(fake):
    with_cache = make("jobs", "cache", body=lambda self: {"cache": None})
    fake.call(fake.start(with_cache).run, assign(cache=Counted()))
    actor = fake.start(make("jobs"))
    dumps = Counted.dumps
    fake.call(actor.run, assign(jobs=[1]))
    assert Counted.dumps == dumps
    fake.start(make("jobs"))
    assert isinstance(fake.start(with_cache).cache, Counted)
    fake.start(make("jobs", transient="cache"))
    assert fake.start(with_cache).cache is None


@pytest.mark.parametrize(
    "options",
    [
        {"transient": ["jobs"]},
        {"transient": "a, b"},
        {"transient": 1},
        {"save_every": 0},
        {"save_every": True},
        {"allow_changed_args": "no"},
    ],
)
def test_invalid_options_are_refused(options):
    with pytest.raises(rayraft.BadConfiguration, match=f"{next(iter(options))}= takes"):
        make("jobs", **options)


def test_a_declaration_with_only_the_first_fields_loads():
    class Stored:
        def __reduce__(self):
            made, _ = Declaration(("jobs",), "actors").__reduce__()
            return made, (Declaration, {"attributes": ("jobs",), "store": "actors", "key": None, "lock": None})

    assert pickle.loads(pickle.dumps(Stored())).as_source() == '@rayraft.durable("jobs", store="actors")'


@pytest.mark.parametrize("interval", ["10", float("nan")])
def test_an_interval_that_is_not_a_duration_is_refused(interval):
    with pytest.raises(rayraft.BadConfiguration, match="save_every must be a number of seconds or a timedelta"):
        rayraft.durable(store="actors", save_every=interval)

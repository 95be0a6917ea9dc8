"""Which new actor gets a stored state, and what happens around its start."""

import threading

import msgspec
import pytest

import rayraft
from rayraft.durable_actors import early_threads, hosting
from rayraft.machine.code import former_names
from tests.support import HANG_TIMEOUT


def server(*names, **options):
    @rayraft.durable(*names, store="actors", **options)
    class Server:
        def __init__(self, rate=0.1, label="", peer=None):
            self.optimizer = {"rate": rate}
            self.label = label
            self.steps = 0

        def step(self):
            self.steps += 1
            return self.steps, self.optimizer["rate"]

    return Server


@pytest.mark.parametrize("arguments", [(0.2,), ()])
def test_changed_arguments_that_the_state_would_override_are_refused(fake, arguments):
    old = fake.start(server(), 0.5)
    with pytest.raises(rayraft.BadConfiguration, match=r"changed: rate; replaced: self\.optimizer\)"):
        fake.start(server(), *arguments, actor_id="second")
    assert fake.call(old.step) == (1, 0.5)
    assert fake.call(fake.start(server(), *arguments).step) == (2, 0.5)  # a restart
    assert fake.call(fake.start(server(allow_changed_args=True), *arguments, actor_id="third").step) == (3, 0.5)
    assert fake.call(fake.start(server(), 0.5, actor_id="fourth").step) == (4, 0.5)


@pytest.mark.parametrize("cls", [server("optimizer", "steps"), server(transient="label")])
def test_arguments_that_are_not_plain_or_not_overridden_may_change(fake, cls, caplog):
    fake.call(fake.start(cls, 0.5, "a secret", object()).step)
    assert "has restored" not in caplog.text
    assert b"secret" not in msgspec.json.decode(fake.store.get("durable/{actor}/origin"), type=Record).arguments
    new = fake.start(cls, 0.5, "another", object(), actor_id="second")
    assert (new.steps, new.label) == (1, "another")
    assert caplog.text.count("Server has restored the state of 'actor'") == 1


class Record(msgspec.Struct):
    arguments: bytes


def named(name):
    module, _, own = name.rpartition(".")
    return type(own, (server(),), {"__module__": module, "other": lambda self: None})


@pytest.mark.parametrize("name", ["shop.Inbox", "mail.Cart", "__main__.Inbox"])
def test_another_class_is_refused_unless_it_was_renamed(fake, name, monkeypatch):
    monkeypatch.setattr(former_names, "classes_by_former_name", {})
    old = fake.start(named("shop.Cart"))
    with pytest.raises(rayraft.BadConfiguration, match=r'renamed_from\("shop.Cart"\)'):
        fake.start(named(name), actor_id="second")
    fake.call(old.step)
    assert fake.start(rayraft.renamed_from("shop.Cart")(named(name)), actor_id="third").steps == 1
    assert fake.start(named(name), actor_id="fourth").steps == 1


def test_a_class_may_move_between_a_script_and_a_module(fake):
    for steps, name in enumerate(["__main__.Cart", "shop.Cart", "__main__.Cart"], 1):
        assert fake.call(fake.start(named(name), actor_id=str(steps)).step)[0] == steps


def test_a_subclass_with_an_empty_body_counts_as_its_base(fake):
    base = server()
    fake.call(fake.start(rayraft.durable(store="actors")(type("Before", (base,), {}))).step)
    assert fake.start(rayraft.durable(store="actors")(type("After", (base,), {})), actor_id="second").steps == 1


def test_a_state_without_a_record_belongs_to_the_class_that_its_owner_names(fake):
    fake.call(fake.start(named("shop.Cart"), 0.5).step)
    fake.store.delete("durable/{actor}/origin")
    owner = msgspec.json.decode(fake.store.get("durable/{actor}/owner"))
    owner["description"] = "the Cart actor 0a1b (process 7 on host, Ray session_1)"
    fake.store.put("durable/{actor}/owner", msgspec.json.encode(owner).decode())
    with pytest.raises(rayraft.BadConfiguration, match="belongs to the class"):
        fake.start(named("shop.Inbox"), actor_id="second")
    assert fake.start(named("shop.Cart"), 0.5, actor_id="third").steps == 1
    with pytest.raises(rayraft.BadConfiguration, match="changed: rate"):
        fake.start(named("shop.Cart"), 0.2, actor_id="fourth")


def save_and_fail(self):
    self.steps = -1
    rayraft.save(self)
    raise ValueError("a bug")


def add_a_generator(self):
    self.rows = (row for row in "ab")


@pytest.mark.parametrize(("hook", "error"), [(save_and_fail, ValueError), (add_a_generator, rayraft.BadCall)])
def test_a_start_that_fails_leaves_the_earlier_actor_working(fake, hook, error):
    old = fake.start(server())
    fake.call(old.step)
    broken = server()
    broken.__rayraft_restored__ = hook
    with pytest.raises(error):
        fake.start(broken, actor_id="second")
    assert fake.call(old.step)[0] == 2
    assert fake.start(server()).steps == 2


def with_thread(make_thread):
    @rayraft.durable("items", store="actors", transient="thread")
    class Collector:
        def __init__(self):
            self.items = []
            self.thread = make_thread(self)
            self.thread.start()

        def join(self):
            self.thread.join(HANG_TIMEOUT)
            return self.items

    return Collector


def test_a_thread_from_the_constructor_runs_on_the_restored_state(fake, monkeypatch):
    monkeypatch.setattr(early_threads, "GRACE_SECONDS", HANG_TIMEOUT)
    cls = with_thread(lambda self: threading.Thread(target=lambda: self.items.append(1)))
    assert [fake.call(fake.start(cls).join) for _ in range(2)] == [[1], [1, 1]]
    assert threading.getprofile() is None


def test_the_constructor_may_wait_for_its_thread(fake):
    @rayraft.durable(store="actors")
    class Loader:
        def __init__(self):
            thread = threading.Thread(target=setattr, args=(self, "rows", [1]))
            thread.start()
            thread.join(HANG_TIMEOUT)
            self.count = len(self.rows)

    assert fake.start(Loader).count == 1


def test_a_thread_that_holds_a_saved_object_is_refused(fake):
    done = threading.Event()
    cls = with_thread(lambda self: threading.Thread(target=lambda _: done.wait(HANG_TIMEOUT), args=(self.items,)))
    with pytest.raises(rayraft.BadConfiguration, match=r"gives self\.items to the thread"):
        fake.start(cls)
    done.set()


@pytest.mark.parametrize("is_restart", [False, True])
def test_a_change_by_a_thread_that_was_not_held_stops_only_a_new_actor(fake, monkeypatch, is_restart):
    monkeypatch.setattr(early_threads, "GRACE_SECONDS", HANG_TIMEOUT)
    actors = []
    is_loading = threading.Event()

    def change():
        is_loading.wait(HANG_TIMEOUT)
        actors[0].items.append(1)

    def connect(name):
        is_loading.set()
        actors[0].join()
        return fake.sandbox.connect(name)

    if is_restart:
        fake.call(fake.start(with_thread(lambda self: threading.Thread(target=lambda: self.items.append(0)))).join)
    monkeypatch.setattr(hosting, "connect_to_store", connect)
    cls = with_thread(lambda self: actors.append(self) or threading.Thread(target=change))
    if is_restart:
        assert fake.start(cls).items == [0]
    else:
        with pytest.raises(rayraft.BadConfiguration, match=r"changed self\.items before"):
            fake.start(cls)

"""Saves in parts, crashes at every request, and who may write."""

import itertools
import random
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import rayraft
from rayraft.durable_actors import blocks, ownership, store
from rayraft.durable_actors.background import BackgroundSaves
from rayraft.durable_actors.layout import Owner
from rayraft.durable_actors.saver import Saver
from rayraft.durable_actors.states import delete_state, list_states
from rayraft.durable_actors.values import Pickled
from rayraft.testing import Sandbox
from tests.durable_actors.support import ProcessEnded
from tests.support import HANG_TIMEOUT

PREFIX = "durable/{actor}/"
BLOCK = 64


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(blocks, "INDEX_BLOCK_BYTES", 128)
    monkeypatch.setattr(store, "PART_BLOCKS", 8)
    monkeypatch.setattr(store, "LOOSE_KEY_DIGESTS", 12)


@pytest.fixture(params=[rayraft.KeyValue, rayraft.DiskKeyValue])
def kv(request):
    with Sandbox() as sandbox:
        yield sandbox.start(request.param, name="actors")


class Crash(BaseException):
    pass


class Process:
    """Saves bytes, as a buffer if they are many. It is its own codec."""

    def __init__(self, kv, actor="first", identity="actor"):
        self.store = store.ActorStore(kv, identity, Owner(actor, secrets.token_hex(8), actor), self.end)
        stored = self.store.claim()
        self.loaded = stored.state and bytes([stored.state.stream, *stored.state.buffers][-1])
        self.keys = stored.keys
        self.saver = Saver(self.store, self, stored)

    def end(self):
        raise ProcessEnded

    def dump_state(self, values):
        view = memoryview(values)
        return Pickled(b"stream", [view]) if len(view) > BLOCK else Pickled(bytes(view))

    def check_loads(self, state):
        pass

    def stage(self, data):
        with self.saver.changed:
            self.saver.stage_state(data)
            self.saver.stage_keys({"copy": bytes(data)})

    def commit(self):
        self.saver.commit_up_to(self.saver.saved)
        self.saver.check_invariants()

    def save(self, data):
        self.stage(data)
        self.commit()
        return self

    def around_commits(self, action):
        """Have ``action(send, put)`` make each write."""
        call = self.store._connection.call

        def intercept(method, *args):
            return action(lambda: call(method, *args), args[2]) if method == "commit" else call(method, *args)

        self.store._connection.call = intercept

    def crash_at(self, number, is_applied):
        numbers = itertools.count()

        def action(send, _):
            if next(numbers) != number:
                return send()
            if is_applied:
                send()
            raise Crash

        self.around_commits(action)


def some_blocks(rng, count=40):
    """Blocks recur between states, and within one."""
    return b"".join(bytes([rng.randrange(120)]) * BLOCK for _ in range(count))


def assert_no_orphans(kv, process):
    names = {key.removeprefix(PREFIX + "_blocks/") for key, _ in kv.scan(PREFIX + "_blocks/")}
    assert names == {digest.hex() for digest in process.saver._image.digests}
    assert not kv.scan(PREFIX + "_loose/")


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("survives", [False, True])
def test_a_crash_at_any_commit_leaves_the_old_or_the_new_state_and_no_orphans(kv, is_applied, survives):
    rng = random.Random(2 * is_applied + survives)
    outcomes = set()
    for number in itertools.count():
        old, new, third = (some_blocks(rng) for _ in range(3))
        process = Process(kv).save(old)
        process.crash_at(number, is_applied)
        try:
            process.save(new)
            break
        except Crash:
            pass
        outcomes.add(kv.get(PREFIX + "copy") == new)
        if not survives:
            process = Process(kv)
            assert process.loaded == process.keys["copy"]
            assert process.loaded in (old, new)
        wanted = rng.choice([old, new, third, b"small"])
        assert_no_orphans(kv, process.save(wanted))
        assert Process(kv).loaded == wanted
    assert outcomes == {False, True}


def test_states_staged_during_commits_that_are_sent_twice_are_whole(kv):
    rng = random.Random(0)
    states = [some_blocks(rng) for _ in range(3)]
    process = Process(kv)

    def action(send, _):
        process.stage(rng.choice(states))
        send()
        return send()

    process.around_commits(action)
    for _ in range(15):
        process.save(rng.choice(states))
        state, _ = process.store._load(process.store.ownership.read_small_keys())
        assert state.buffers[0] == kv.get(PREFIX + "copy")


def test_a_save_has_the_bytes_of_the_moment_it_was_staged(kv):
    data = bytearray(before := some_blocks(random.Random(0)))
    process = Process(kv)
    process.stage(data)
    data[:] = bytes(len(data))
    process.commit()
    assert Process(kv).loaded == before


def test_a_state_grows_into_blocks_and_shrinks_out_of_them(kv):
    process = Process(kv)
    for data in [b"small", some_blocks(random.Random(0))] * 2:
        assert_no_orphans(kv, process.save(data))
        assert kv.contains(PREFIX + "root") != kv.contains(PREFIX + "state")
        process = Process(kv)
        assert process.loaded == data


def test_a_restart_sends_no_block_again(kv):
    data = some_blocks(random.Random(0))
    Process(kv).save(data)
    restarted = Process(kv)
    sent = []
    restarted.around_commits(lambda send, put: sent.extend(put) or send())
    restarted.save(data)
    assert sent
    assert not [key for key in sent if "_blocks" in key]


def test_a_damaged_block_is_refused_and_nothing_changes(kv):
    Process(kv).save(some_blocks(random.Random(0)))
    kv.put(kv.scan(PREFIX, 1)[0][0], bytes(3))
    before = kv.scan()
    with pytest.raises(rayraft.Unreadable, match="changed or deleted"):
        Process(kv, "second")
    assert kv.scan() == before


@pytest.mark.parametrize("succeeds", [False, True])
def test_a_start_pauses_the_owner_until_it_succeeds_or_fails(kv, monkeypatch, succeeds):
    old = Process(kv).save(b"one")
    new = Process(kv, "second")
    old.saver.confirm_owner()
    is_waiting = threading.Event()
    monkeypatch.setattr(ownership, "FIRST_WARNING_SECONDS", -1)
    monkeypatch.setattr(ownership.log, "warning", lambda *_: is_waiting.set())
    with ThreadPoolExecutor(1) as thread:
        save = thread.submit(old.save, b"two")
        assert is_waiting.wait(HANG_TIMEOUT)
        if succeeds:
            new.commit()
        new.store.ownership.release()
        assert isinstance(save.exception(), rayraft.StaleFence) == succeeds
    assert Process(kv, "third").loaded == (b"one" if succeeds else b"two")


def test_the_later_of_two_starting_actors_gets_the_state(kv):
    earlier, later = Process(kv), Process(kv, "second")
    with pytest.raises(rayraft.StaleFence, match="taken over by second"):
        earlier.save(b"one")
    earlier.store.ownership.release()
    later.save(b"two")


def test_a_replaced_actor_never_takes_the_state_back(kv):
    first = Process(kv).save(b"one")
    for number in range(40):
        last = Process(kv, f"actor {number}").save(b"one")
    for attempt in first.saver.confirm_owner, lambda: Process(kv):
        with pytest.raises(rayraft.StaleFence, match="taken over by actor 39"):
            attempt()
    last.saver.confirm_owner()


@pytest.mark.parametrize("is_read", [False, True])
def test_an_actor_is_fenced_by_a_store_that_has_lost_its_last_commit(kv, is_read):
    process = Process(kv).save(b"one")
    backup = dict(kv.scan())
    process.save(b"two")
    kv.commit({}, {}, backup, [key for key, _ in kv.scan() if key not in backup])
    with pytest.raises(rayraft.StaleFence, match="restore of a backup"):
        process.saver.confirm_owner() if is_read else process.save(b"three")
    assert Process(kv).loaded == b"one"


def test_states_are_listed_and_deleted_by_identity(kv):
    data = some_blocks(random.Random(0), 200)
    identities = ["a", "a}/%7D", "größe"]
    processes = [Process(kv, identity, identity).save(data) for identity in identities]
    kv.put_many({"durable/other": 1, "durable/{odd": 2, "zebra": 3})
    assert [(each.identity, each.size, each.owner) for each in list_states(kv)] == [
        (identity, len(data) + len(b"stream"), identity) for identity in identities
    ]
    assert [delete_state(kv, "a"), delete_state(kv, "a")] == [True, False]
    assert not kv.scan("durable/{a}/")
    with pytest.raises(rayraft.StaleFence, match="was deleted"):
        processes[0].save(b"late")
    assert [each.identity for each in list_states(kv) if each.saved_at] == identities[1:]


def test_a_new_actor_deletes_the_blocks_that_an_interrupted_deletion_has_left(kv):
    Process(kv).save(some_blocks(random.Random(0)))
    kv.commit({}, {}, {}, [key for key, _ in kv.scan(PREFIX, None, PREFIX + "a")])
    assert_no_orphans(kv, Process(kv, "second").save(b"small"))


def test_background_saves_are_behind_from_a_failure_until_a_success(kv, caplog):
    process = Process(kv)
    states = iter([None, None, b"saved"])
    background = BackgroundSaves(lambda: process.save(next(states)), process.saver, 1.0)
    for is_behind in True, True, False:
        background.save_once()
        assert background.is_behind == is_behind
    assert caplog.text.count("background save has failed") == 1


@pytest.mark.parametrize(
    ("pause", "duration", "delay"), [(0.1, 0.25, 0.75), (0.1, 5.0, 0.0), (0.5, 0.5, 1.0), (17.0, 17.25, 0.75)]
)
def test_background_saves_never_leave_a_change_unsaved_for_longer_than_the_interval(kv, pause, duration, delay):
    saver = Process(kv).saver
    saver.staging_seconds = pause
    assert BackgroundSaves(list, saver, 1.0).delay_after(duration) == pytest.approx(delay)

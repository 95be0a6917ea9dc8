"""`rayraft.watch`, keys that end, versions and transactions."""

import asyncio
import itertools
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

import rayraft
from rayraft.client import transactions, waiting
from rayraft.errors import BadCall, ClientClosed, CommandTimeout
from rayraft.machine.api import change_feed
from rayraft.machine.keyvalue import KeyValue
from rayraft.replica.queries.watches import LONG_POLL_TIMEOUT_SECONDS
from tests.client.support import interrupted
from tests.coordination.support import WAIT_TIMEOUT, Solo, Thread, solo
from tests.support import until


@pytest.fixture(params=[KeyValue, pytest.param(rayraft.DiskKeyValue, marks=pytest.mark.long)])
def store(request: pytest.FixtureRequest) -> Iterator[Solo]:
    with solo(request.param, "kv") as found:
        yield found
        found.do(lambda: found.replica.machine.services.check())
        found.do(lambda: found.replica.reads.watch_handler.check())


def seen(watch: rayraft.Watch, count: int) -> list[tuple[str, str, object]]:
    return [watch.next(WAIT_TIMEOUT)[:3] for _ in range(count)]


def test_watch_yields_the_current_state_and_then_every_change(store: Solo) -> None:
    kv = store.connect()
    kv.put_many({"model/a": 1, "model/b": 2, "other": 3})
    watch = rayraft.watch(kv, "model/")
    assert seen(watch, 2) == [("put", "model/a", 1), ("put", "model/b", 2)]
    with kv.batch() as batch:
        batch.put("model/a", {"an": ("object",)})
        batch.put("other", 4)
        batch.delete("model/b")
        batch.increment("model/c")
    assert seen(watch, 3) == [
        ("put", "model/a", {"an": ("object",)}),
        ("delete", "model/b", None),
        ("put", "model/c", 1),
    ]
    with pytest.raises(TimeoutError):
        watch.next(timeout=0.01)


def test_watch_can_report_the_last_value_of_a_deleted_key_on_request(store: Solo) -> None:
    store.stop_clock()
    kv = store.connect()
    kv.put("before", 0)
    kv.delete("before")
    watch, plain = rayraft.watch(kv, old=True), rayraft.watch(kv)
    kv.put("kept", 1)
    position = watch.next(WAIT_TIMEOUT).position
    assert seen(plain, 1) == [("put", "kept", 1)]
    kv.put_many({"a": {"an": ["object"]}, "b": None})
    kv.put("a", {"a": "newer one"}, ttl=30)
    kv.delete("b")
    store.pass_time(31)
    kv.put("kept", 2)  # brings the new time
    ends = [("delete", "b", None), ("delete", "a", {"a": "newer one"})]
    assert [change for change in seen(watch, 6) if change[0] == "delete"] == ends
    assert [change for change in seen(plain, 6) if change[0] == "delete"] == [(*end[:2], None) for end in ends]
    store.restart()
    again = seen(rayraft.watch(store.connect(), after=position, old=True), 6)
    assert [change for change in again if change[0] == "delete"] == ends, "also by who was away"


def test_single_key_watch_ignores_longer_keys_with_the_same_prefix(store: Solo) -> None:
    kv = store.connect()
    kv.put_many({"a": 1, "ab": 2})
    with rayraft.watch(kv, key="a") as watch:
        assert seen(watch, 1) == [("put", "a", 1)]
        kv.put("ab", 3)
        kv.put("a", 4)
        assert seen(watch, 1) == [("put", "a", 4)]
        last = Thread(lambda: watch.next())
    with pytest.raises(ClientClosed):
        last.result()


def test_watch_resumes_from_a_saved_position_after_a_restart(store: Solo) -> None:
    kv = store.connect()
    kv.put_many({f"k{number}": number for number in range(5)})
    watch = rayraft.watch(kv)
    begun = watch.next(WAIT_TIMEOUT)
    assert begun.position == ""  # nobody can go on in the middle of the state
    assert watch.position == ""
    last = [watch.next(WAIT_TIMEOUT) for _ in range(4)][-1]
    kv.put("k1", "new")
    kv.put("k2", "new")
    store.restart()
    again = rayraft.watch(store.connect(), after=last.position)
    assert seen(again, 2) == [("put", "k1", "new"), ("put", "k2", "new")]
    assert seen(watch, 1) == [("put", "k1", "new")]
    assert seen(rayraft.watch(kv, after=watch.position), 1) == [("put", "k2", "new")]
    assert len(seen(rayraft.watch(kv, after=begun.position), 5)) == 5


def test_watch_resume_position_advances_even_when_only_unwatched_keys_change(store: Solo) -> None:
    store.stop_clock()
    kv = store.connect()
    watch = rayraft.watch(kv, "quiet/")
    with pytest.raises(TimeoutError):
        watch.next(timeout=0.01)
    before = watch.position
    kv.put("loud", 1)
    store.pass_time(LONG_POLL_TIMEOUT_SECONDS + 1)

    def moved() -> bool:
        with pytest.raises(TimeoutError):
            watch.next(timeout=0.01)
        return watch.position != before

    until(moved)
    kv.put("quiet/a", 1)
    assert seen(watch, 1) == [("put", "quiet/a", 1)]


def test_watch_too_far_behind_gets_a_reset_and_the_current_state(store: Solo, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store.replica.machine.services.feed, "max_events", 10)
    kv = store.connect()
    kv.put("a", 1)
    watch = rayraft.watch(kv)
    position = watch.next(WAIT_TIMEOUT).position
    for number in range(12):
        kv.put("b", number)
    anew = [("reset", "", None), ("put", "a", 1), ("put", "b", 11)]
    assert seen(rayraft.watch(kv, after=position), 3) == anew
    assert seen(watch, 4) == [("put", "b", 0), *anew]  # the first change had its poll, and the next poll came too late
    another = f"{int(store.cluster_id[:8], 16) + 1:08x}{'0' * 12}"
    newest = watch.position
    store.restart(another)
    assert seen(rayraft.watch(kv, after=newest), 3)[0] == ("reset", "", None)


def test_watch_is_reset_when_one_write_overflows_the_change_feed(store: Solo, monkeypatch: pytest.MonkeyPatch) -> None:
    kv = store.connect()
    watch = rayraft.watch(kv)
    with pytest.raises(TimeoutError):
        watch.next(timeout=0.01)
    monkeypatch.setattr(store.replica.machine.services.feed, "max_events", 3)
    kv.put_many({str(number): number for number in range(5)})
    assert seen(watch, 2) == [("reset", "", None), ("put", "0", 0)]


def test_watch_delivers_changes_that_exceed_one_response_in_order(store: Solo) -> None:
    kv = store.connect()
    watch = rayraft.watch(kv)
    with pytest.raises(TimeoutError):
        watch.next(timeout=0.01)
    kv.put_many({f"{number:03}": bytes(change_feed.MAX_RESPONSE_BYTES // 10) for number in range(35)})
    assert [key for _, key, _ in seen(watch, 35)] == [f"{number:03}" for number in range(35)]


@pytest.mark.parametrize("begun", [True, False])
def test_watch_timeout_applies_when_the_group_is_unresponsive(
    store: Solo, begun: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without that, this would wait for as long as the handle says, which is longer than the test may take."""
    kv = store.connect(1e6)
    watch = rayraft.watch(kv)
    if begun:
        kv.put("a", 1)
        watch.next(WAIT_TIMEOUT)
    monkeypatch.setattr(waiting, "MIN_REPLY_TIMEOUT_SECONDS", 0.05)
    store.be_silent()
    with pytest.raises(TimeoutError):
        watch.next(timeout=0.01)
    store.answer_again()
    kv.put("a", 2)
    assert seen(watch, 1) == [("put", "a", 2)]


def test_an_interrupted_watch_misses_nothing(store: Solo) -> None:
    kv = store.connect()
    watch = rayraft.watch(kv)
    with pytest.raises(TimeoutError):
        watch.next(timeout=0.01)
    interrupted(watch.next, lambda: store.do(lambda: store.replica.reads.watch_handler.poll_count))
    kv.put("a", 1)
    assert seen(watch, 1) == [("put", "a", 1)]


def test_watch_supports_async_iteration(store: Solo) -> None:
    kv = store.connect()

    async def follow() -> list[int]:
        found = []
        async for change in rayraft.watch(kv, "n"):
            found.append(change.value)
            if len(found) == 3:
                break
            await kv.put.remote("n", len(found))
        return found

    kv.put("n", 0)
    assert asyncio.run(follow()) == [0, 1, 2]


def test_invalid_watch_arguments_raise_with_an_explanation(store: Solo) -> None:
    kv = store.connect()
    with pytest.raises(BadCall, match=r"rayraft\.connect\('ledger'\)"):
        rayraft.watch("ledger")  # type: ignore[arg-type]
    with pytest.raises(BadCall, match="a prefix or a key, not both"):
        rayraft.watch(kv, "a", key="b")
    with pytest.raises(BadCall, match="the position of a change, not 'yesterday'"):
        rayraft.watch(kv, after="yesterday")


# --- keys -------------------------------------------------------------------------------------------------------------


def test_keys_expire_on_ttl_or_owner_process_exit(store: Solo) -> None:
    store.stop_clock()
    kv = store.connect()
    kv.put("short", 1, ttl=30)
    kv.put("kept", 1, ttl=30)
    kv.put("kept", 2)
    kv.put("longer", 1, ttl=30)
    kv.put("longer", 2, ttl=60)
    kv.put("mine", 1, owned=True)
    kv.put("both", 1, owned=True, ttl=30)
    kv.increment("short")  # only `put` decides anew how long a key lives
    watch = rayraft.watch(kv)
    assert len(seen(watch, 5)) == 5
    store.pass_time(31)
    assert {key for _, key, _ in seen(watch, 2)} == {"short", "both"}
    store.end_process(rayraft.this_process())
    assert seen(watch, 1) == [("delete", "mine", None)]
    store.pass_time(31)
    assert seen(watch, 1) == [("delete", "longer", None)]
    assert kv.scan() == [("kept", 2)]
    assert not store.do(lambda: store.replica.machine.services.timers.pending_calls)


def test_conditional_put_fails_if_the_key_was_written_since_its_version_was_read(store: Solo) -> None:
    kv = store.connect()
    kv.put("a", 1)
    old = kv.version("a")
    kv.put("a", 2)
    kv.put("a", 1)
    assert not kv.put_if("a", 3, old)
    assert kv.put_if("a", 3, kv.version("a"))
    assert kv.version("b") == 0
    assert kv.put_if("b", 1, 0)
    assert not kv.put_if("b", 2, 0)
    gone = kv.version("b")
    kv.delete("b")
    kv.put("b", 1)
    assert kv.version("b") > gone
    store.restart()
    assert kv.put_if("a", 4, kv.version("a"))


def test_overwriting_a_key_resets_its_ttl_but_increment_keeps_it(store: Solo) -> None:
    kv = store.connect()

    @rayraft.transaction
    def write(view: rayraft.Handle) -> int:
        view.put("set", 1)
        view.put("again", 1, ttl=60)
        return view.increment("counted")  # type: ignore[no-any-return]

    keys = ["swapped", "tried", "set", "again", "counted", "added"]
    for key in keys:
        kv.put(key, 0, ttl=30)
    assert kv.compare_and_swap("swapped", 0, 1)
    assert kv.put_if("tried", 1, kv.version("tried"))
    assert kv.increment("added") == write(kv) == 1
    ends = store.do(lambda: {*store.replica.machine.machine._object._notes.ends})  # type: ignore[attr-defined]
    assert ends == {"again", "counted", "added"}
    assert kv.put_if("new", 1, 0, owned=True)
    assert not kv.put_if("new", 1, 0, ttl=1)
    assert kv.compare_and_swap("free", None, 1, ttl=30)
    assert len(store.do(lambda: store.replica.machine.services.timers.pending_calls)) == 5


@rayraft.transaction
def move(kv: rayraft.Handle, source: str, target: str, amount: int) -> int:
    """Move money."""
    if kv[source] < amount:  # type: ignore[index]
        raise ValueError("too little")
    kv[source] -= amount  # type: ignore[index]
    kv[target] = kv.get(target, 0) + amount  # type: ignore[index]
    return kv[source]  # type: ignore[index,no-any-return]


def test_transaction_is_atomic_under_errors_and_concurrency(store: Solo) -> None:
    kv = store.connect()
    kv.put("ann", 100)
    assert move(kv, "ann", "bob", 30) == 70
    with pytest.raises(ValueError, match="too little"):
        move(kv, "ann", "bob", 100)
    with pytest.raises(KeyError):
        move(kv, "nobody", "bob", 1)
    threads = [Thread(lambda: [move(kv, "ann", "bob", 1) for _ in range(10)]) for _ in range(4)]
    for thread in threads:
        thread.result()
    assert asyncio.run(move.remote(kv, "ann", "bob", 1)) == 29
    assert kv.get_many(["ann", "bob"]) == {"ann": 29, "bob": 71}
    assert move.__doc__ == "Move money."


def test_transaction_retries_when_scanned_keys_are_added_or_deleted(store: Solo) -> None:
    kv = store.connect()
    kv.put_many({"job/1": "a", "job/2": "b"})
    meddling = [lambda: kv.put("job/3", "c"), lambda: kv.delete("job/1")]

    @rayraft.transaction
    def collect(view: rayraft.Handle) -> list[str]:
        found = [value for _, value in view.scan("job/")]
        if meddling:
            meddling.pop(0)()
        if "job/2" in view:  # type: ignore[operator]
            del view["job/2"]  # type: ignore[attr-defined]
        view["all"] = found  # type: ignore[index]
        return [key for key, _ in view.scan()]

    assert collect(kv) == ["all", "job/3"]
    assert kv.get("all") == ["b", "c"]


def test_transaction_that_always_conflicts_times_out(store: Solo, monkeypatch: pytest.MonkeyPatch) -> None:
    kv, clock = store.connect(), itertools.count(step=WAIT_TIMEOUT / 3)
    monkeypatch.setattr(transactions, "time", SimpleNamespace(monotonic=clock.__next__, sleep=lambda _: None))

    @rayraft.transaction
    def disturbed(view: rayraft.Handle) -> None:
        view["sum"] = view.get("n", 0)  # type: ignore[index]
        kv.increment("n")

    with pytest.raises(CommandTimeout, match="disturbed conflicted with other writes") as caught:
        disturbed(kv)
    assert caught.value.outcome_known
    with pytest.raises(BadCall, match=r"a rayraft\.KeyValue handle as its first argument"):
        disturbed({})  # type: ignore[arg-type]

"""A fence lasts for a stated time, and forgetting it never lets a stale token write."""

import pytest

from rayraft.errors import Overloaded, StaleFence
from rayraft.machine.api import fences
from rayraft.machine.api.fences import Fences
from rayraft.machine.calls import FENCED_CALL_METHOD, encode_call
from rayraft.machine.idempotency import KEY_LIFETIME_MS
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import FENCE_RULES
from tests.machine.support import Log, replicated, restored, saved, value


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fences, "RECENT_FENCES", 2)
    monkeypatch.setattr(fences, "MAX_FENCES", 4)


class Store:
    def __init__(self, rules: int = FENCE_RULES) -> None:
        self.log, self.time = Log(replicated(KeyValue)), 1
        self.log.rules = rules

    def write(self, lock: str, token: int) -> int:
        """Return the number of writes that have been applied."""
        log = self.log
        log.commit(time=self.time)
        call = FENCED_CALL_METHOD, lock, token, encode_call("increment", ("writes",), {})
        return int(value(log.send(log.open_session(log.index), 1, *call, time=self.time)))

    def write_under(self, locks: str, first_token: int) -> None:
        for token, lock in enumerate(locks, first_token):
            self.write(f"coord/lock/{lock}", token)

    def restart(self) -> None:
        before = self.log.machine.machine
        after = restored(KeyValue, saved(before))
        assert after.digest() == before.digest()
        self.log.machine = ReplicatedMachine(after)


def test_fence_lasts_an_hour_and_new_locks_are_refused_at_the_bound() -> None:
    store = Store()
    store.write_under("abcd", 10)
    store.restart()
    store.time += KEY_LIFETIME_MS
    with pytest.raises(Overloaded, match="4 other locks"):
        store.write("coord/lock/e", 20)
    with pytest.raises(StaleFence, match="newer token 10"):
        store.write("coord/lock/a", 9)
    assert store.write("coord/lock/a", 10) == 5
    store.time += 1
    assert store.write("coord/lock/e", 20) == 6


def test_forgotten_fence_refuses_a_stale_token_and_admits_the_others() -> None:
    store = Store()
    store.write_under("a", 10)
    store.time += 2 * KEY_LIFETIME_MS
    store.write_under("bc", 20)
    store.restart()
    with pytest.raises(StaleFence, match="acquire it again"):
        store.write("coord/lock/a", 9)
    assert store.write("coord/lock/a", 10) == 4
    assert store.write("other/lock/a", 1) == 5


def test_older_log_evicts_the_least_recently_used_fence() -> None:
    store = Store(FENCE_RULES - 1)
    for lock in "abac":
        store.write(lock, 5)
    assert store.write("b", 1) == 5
    with pytest.raises(StaleFence):
        store.write("c", 1)
    assert store.log.machine.machine.services.summary()[-1] == {"b": 1, "c": 5}


@pytest.mark.parametrize("source_has_forgotten", [True, False])
def test_move_keeps_the_protection_of_a_fence_that_one_shard_has_forgotten(source_has_forgotten: bool) -> None:
    stored = [{"\0coord": 10}, {"coord/lock/a": 9}]
    source, target = map(Fences, stored if source_has_forgotten else stored[::-1])
    target.merge(source.tokens())
    for lock in "ab":
        with pytest.raises(StaleFence):
            target.admit(f"coord/lock/{lock}", 9)
    target.admit("coord/lock/a", 10)

"""Idempotency keys follow their commands' rows between shards."""

import pytest

import rayraft
from rayraft.machine import idempotency
from rayraft.machine.calls import decode_results
from rayraft.machine.idempotency import ALL_SLOTS, USER_KEYS, IdempotencyKeys
from rayraft.machine.wire.requests import ACTOR_RULES, FRAGMENT_RULES, KEY_RULES
from tests.sharding.support import spread

PEOPLE = "abcdefghijkl"


@pytest.mark.long
def test_repeats_return_the_first_outcome_after_growing_and_shrinking():
    with spread(1, 2) as diary, diary.handle() as handle:

        def send_all():
            for who in PEOPLE:
                assert handle.options(idempotency_key=who).note(who, 1) == 1
                pair = {f"{{{who}}}1": 1, f"{{{who}}}2": 2}
                assert handle.options(idempotency_key=f"pair {who}").note_all(pair) == dict.fromkeys(pair, 1)
            with handle.options(idempotency_key="batch").batch() as batch:
                batch.note("twice", 1)
                batch.note("twice", 1)
            assert batch.results == [1, 2]

        send_all()
        for shards in (3, 1):
            diary.reshard(shards)
            send_all()
        assert handle.read_all([*PEOPLE, "twice"]) == {**{who: [1] for who in PEOPLE}, "twice": [1, 1]}


def test_command_to_all_shards_is_not_repeated_after_a_reshard():
    with spread(2, 2) as diary, diary.handle() as handle:
        rayraft.get([handle.note.remote(who, 1) for who in PEOPLE])
        signing = handle.options(idempotency_key="sign")
        assert signing.sign() == signing.sign() == len(PEOPLE)
        diary.reshard(3)
        with pytest.raises(rayraft.CommandFailed, match="has already run"):
            signing.sign()
        assert handle.read_all([*PEOPLE]) == {who: [1, -1] for who in PEOPLE}


def test_keys_of_all_slots_go_to_each_target_once_and_without_their_results(monkeypatch):
    arrivals, merge = [], IdempotencyKeys.merge

    def observed_merge(self, exported, now):
        arrivals.append(IdempotencyKeys(exported).find(USER_KEYS, "old"))
        merge(self, exported, now)

    monkeypatch.setattr(IdempotencyKeys, "merge", observed_merge)
    with spread(4, 1) as diary:

        def keys_of(number):
            return diary.groups[number].log.machine.machine.services.idempotency_keys

        keys_of(0).record(USER_KEYS, "old", b"", ALL_SLOTS, 0, "a large result")
        assert diary.reshard(3).last > 2
        assert [record.outcome for record in arrivals] == [b"", b""]
        assert all(keys_of(number).find(USER_KEYS, "old") for number in range(3))


def test_move_in_an_older_log_refuses_the_keys_of_batches():
    with spread(5, 2) as diary, diary.handle() as handle:

        def send_batches():
            for who in PEOPLE:
                with handle.options(idempotency_key=who).batch() as batch:
                    batch.note(who, 1)
                    batch.note(who, 2)
                assert batch.results == [1, 2]

        send_batches()
        diary.groups[0].log.rules = ACTOR_RULES
        with pytest.raises(rayraft.BadCall, match="keys of batches cannot move"):
            diary.reshard(1)
        diary.groups[0].log.rules = KEY_RULES
        diary.reshard(1)
        send_batches()


def test_keys_are_refused_in_an_older_log_and_with_chunks():
    with spread(3, 2) as diary, diary.handle() as handle:
        for group in diary.groups:
            group.log.rules = FRAGMENT_RULES
        with pytest.raises(rayraft.BadCall, match="on every node"):
            handle.options(idempotency_key="key").note("a", 1)
        assert handle.count() == 0
        with pytest.raises(rayraft.BadConfiguration, match="chunked"):
            handle.options(chunked=True).options(idempotency_key="key")


def test_merge_keeps_the_newest_results_of_both_shards_whatever_their_log_times(monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_KEYS", 2)
    source, target = IdempotencyKeys(), IdempotencyKeys()
    for keys, key, time in (source, "old", 9_000), (source, "new", 9_900), (target, "own old", 1), (target, "own", 950):
        keys.record(USER_KEYS, key, b"", 7, time, key)
    target.merge(source.export({7}, now=10_000), now=1_000)
    target.check()
    found = [target.find(USER_KEYS, key) for key in ("old", "own old", "new", "own")]
    assert [record.outcome and decode_results(record.outcome) for record in found] == [b"", b"", ["new"], ["own"]]
    assert not source.export({8}, now=10_000)


def test_retired_keys_follow_their_rows(monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_KEYS", 1)
    with spread(6, 2) as diary, diary.handle() as handle:
        handle.options(idempotency_key="sign").sign()
        for who in [*PEOPLE, *PEOPLE.upper()]:
            handle.options(idempotency_key=who).note(who, 1)
        diary.reshard(3)
        for who in PEOPLE:
            with pytest.raises(rayraft.AlreadyApplied):
                handle.options(idempotency_key=who).note(who, 1)
        with pytest.raises(rayraft.AlreadyApplied):
            handle.options(idempotency_key="sign").sign()
        assert handle.read_all([*PEOPLE]) == {who: [1] for who in PEOPLE}


def test_moved_key_keeps_the_rest_of_its_hour(monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_KEYS", 1)
    minute = 60_000
    source, target = IdempotencyKeys(), IdempotencyKeys()
    for key, slot in ("moves", 7), ("stays", 8), ("newest", 8):
        source.record(USER_KEYS, key, b"", slot, 1000 * minute, None)
    for _ in range(2):
        target.merge(source.export({7}, now=1040 * minute), now=0)
    target = IdempotencyKeys(target.dump())
    target.check()
    assert target.find(USER_KEYS, "stays") is None
    for now, is_known in (20 * minute, True), (22 * minute, False):
        target.record(USER_KEYS, f"at {now}", b"", 7, now, None)
        assert (target.find(USER_KEYS, "moves") is not None) == is_known

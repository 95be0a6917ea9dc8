"""Idempotency keys keep the lifetime and the type that they had when they were logged."""

import pytest

from rayraft.machine import idempotency
from rayraft.machine.calls import KEYED_CALL_METHOD, encode_call
from rayraft.machine.idempotency import USER_KEYS, IdempotencyKeys
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.wire.requests import KEY_LIFETIME_RULES, KEY_RULES
from tests.machine.support import Log, replicated, value

# A dump in which the key "retired" has only its short hash, and "newest" has a record.
STORED_KEYS = bytes.fromhex(
    "9281009196c410c904365ab7af6f3159e630b44a3cdc86c4000700c40291c0c0810081cd0b5ac410fd3757b32261a3fc52e207003d000000"
)


def increment(key: str, fingerprint: bytes = b"8 bytes.") -> tuple[object, ...]:
    return KEYED_CALL_METHOD, USER_KEYS, key, fingerprint, encode_call("increment", ("count",), {})


@pytest.mark.parametrize(("rules", "count"), [(KEY_RULES, 4), (KEY_LIFETIME_RULES, 3)])
def test_only_an_older_log_applies_an_evicted_key_again(monkeypatch, rules: int, count: int) -> None:
    monkeypatch.setattr(idempotency, "MAX_KEYS", 1)
    log = Log(replicated(KeyValue))
    log.rules = rules
    session = log.open_session()
    for number, key in enumerate("aba", 1):
        log.send(session, number, *increment(key))
    assert value(log.send(session, 4, *increment("c"))) == count


def test_key_that_was_stored_without_its_type_matches_an_integer() -> None:
    log = Log(replicated(KeyValue))
    log.rules = KEY_RULES
    session = log.open_session()
    log.send(session, 1, *increment("17"))
    log.rules = KEY_LIFETIME_RULES
    assert value(log.send(session, 2, *increment("17", b"8 bytes.i"))) == 1


def test_stored_short_hash_is_found() -> None:
    keys = IdempotencyKeys(STORED_KEYS)
    keys.check()
    assert [keys.find(USER_KEYS, key) is not None for key in ("retired", "newest", "other")] == [True, True, False]

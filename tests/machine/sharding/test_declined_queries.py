"""A declined query must not hide that a shard's node cannot read the keys of a later call."""

from typing import Any

import pytest

from rayraft.errors import ClassNotLoadable
from rayraft.machine.calls import KEYED_CALL_METHOD, decode_results, encode_call, encode_keyed
from rayraft.machine.idempotency import USER_KEYS
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from rayraft.machine.streamed_queries import to_streamed
from rayraft.machine.wire.requests import STREAMED_QUERY_RULES, CommandBatch, Status, encode_batch, encode_request
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.faults.call_by_call import CallByCallMachine
from tests.machine.support import Log, replicated

INSTALLED = {"module": True}


def _load_value() -> int:
    if not INSTALLED["module"]:
        raise ModuleNotFoundError("No module named 'module'")
    return 1


class NeedsModule:
    def __reduce__(self) -> Any:
        return _load_value, ()


def apply_after_a_declined_query(call: bytes, *, is_call_by_call: bool) -> bytes:
    """Return the reply of a shard whose keys have all moved."""
    machine = replicated(KeyValue)
    session = Log(machine).open_session()
    machine.services.shard.owned_slots = bytearray(HASH_SLOT_COUNT)
    query = to_streamed(encode_call("get", ("a",), {}))
    request = encode_request(session, 1, 0, [query, call])
    batch = CommandBatch(2, [request], opened=True, rules=STREAMED_QUERY_RULES)
    entry = Entry(2, 1, EntryKind.COMMAND, encode_batch(batch))
    target = CallByCallMachine(machine.machine, entry, (), lambda *_: None) if is_call_by_call else None
    [(_, answer)] = machine.apply(entry, target)
    return answer


@pytest.mark.parametrize("is_call_by_call", [False, True])
@pytest.mark.parametrize("has_key", [False, True])
def test_node_that_lacks_a_module_stops_where_the_others_reject_the_request(
    has_key: bool, is_call_by_call: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = encode_call("put", ("a", NeedsModule()), {})
    if has_key:
        call = encode_call(KEYED_CALL_METHOD, (USER_KEYS, "key", b"", call), {})
    assert apply_after_a_declined_query(call, is_call_by_call=is_call_by_call)[0] == Status.WRONG_SHARD
    monkeypatch.setitem(INSTALLED, "module", False)
    with pytest.raises(ClassNotLoadable, match="No module named"):
        apply_after_a_declined_query(call, is_call_by_call=is_call_by_call)


@pytest.mark.parametrize("call", [encode_keyed(0, "", b"", b""), b"\x01"], ids=["key probe", "malformed"])
def test_call_whose_keys_no_node_can_read_stops_none(call: bytes) -> None:
    answer = apply_after_a_declined_query(call, is_call_by_call=False)
    assert answer[0] == Status.OK
    assert decode_results(answer[1:]) == []

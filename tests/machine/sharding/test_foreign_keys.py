"""Before its first move, a shard refuses the commands for the keys of another."""

from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import OWNERSHIP_RULES, pack_calls
from tests.machine.sharding.test_isolation import ANN, FAR, NEAR
from tests.machine.support import ask, run

pytestmark = pytest.mark.usefixtures("latest_rules")


@pytest.fixture(params=[rayraft.KeyValue, rayraft.DiskKeyValue])
def shard(request: pytest.FixtureRequest) -> ObjectMachine:
    machine = ObjectMachine(request.param, (), {})
    machine.services.shard.assign(0, 2)
    return machine


@pytest.mark.parametrize(
    "call", [("put", (FAR, 1), {}), ("put", (), {"key": FAR, "value": 1}), ("put_many", ({FAR: 1, ANN: 0},), {})]
)
def test_only_the_command_with_a_foreign_key_is_refused(shard: ObjectMachine, call: Any) -> None:
    calls = [encode_call("put", (), {"key": ANN, "value": 1}), encode_call(*call), encode_call("put", (NEAR, 2), {})]
    _, refused, _ = decode_results(shard.apply(pack_calls(calls)))
    with pytest.raises(BadCall, match="has a key of another"):
        unwrap_result(refused)
    assert [ask(shard, "get", key) for key in (ANN, FAR, NEAR)] == [1, None, 2]


def test_old_entry_stores_its_key_which_can_be_deleted(shard: ObjectMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(APPLY_CONTEXT, "rules", OWNERSHIP_RULES - 1)
        run(shard, "put", FAR, 1)
    assert ask(shard, "get", FAR) == 1
    run(shard, "delete", FAR)
    assert ask(shard, "count") == 0

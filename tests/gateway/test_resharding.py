"""A gateway's clients follow the keys, here with shards that need no Ray."""

import pickle
from queue import SimpleQueue
from typing import Any

import cloudpickle
import pytest
from msgspec import msgpack

import rayraft
from rayraft.gateway.protocol import ALL_SHARDS, Description, Target
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import TokenSet
from rayraft.machine.api.change_feed import Poll
from tests.gateway.support import WAIT_TIMEOUT
from tests.sharding.support import Spread, spread
from tests.sharding.test_redirect import PEOPLE, stop

TOKEN = "t" * 32


class Directory:
    def __init__(self, diary: Spread) -> None:
        self._diary = diary

    def open(self, target: Target) -> Any:
        return self._diary.groups[int(target.group.partition("#")[2] or 0)]

    def describe(self, target: Target) -> Description:
        diary = self._diary
        methods = {name: name in diary.commands for name in diary.commands | diary.queries}
        if not target.group.endswith(ALL_SHARDS):
            return Description("id", methods, {}, {"diary": [1, 2, 3]})
        nodes = {f"diary#{number}": [1, 2, 3] for number in range(len(diary.groups))}
        return Description("id", methods, {}, nodes, cloudpickle.dumps(diary.spread.routes), diary.shard(0).table)


@pytest.mark.long
def test_handles_follow_to_two_shards_and_back() -> None:
    with spread(1, 1) as diary:
        directory: Any = Directory(diary)
        gateway = Gateway(GatewayConfig("127.0.0.1", 0, TokenSet([TOKEN]), None, allows_plain=True), directory)
        try:
            with rayraft.connect(f"rayraft://127.0.0.1:{gateway.port}/diary", token=TOKEN) as kv:
                kv.note_all(dict.fromkeys(PEOPLE, 0))
                pickled = pickle.dumps(kv.options(chunked=True))
                diary.reshard(2)
                assert rayraft.get([kv.note.remote(who, 1) for who in PEOPLE]) == [2] * len(PEOPLE)
                assert pickle.loads(pickled).note_all(dict.fromkeys(PEOPLE, 2)) == dict.fromkeys(PEOPLE, 3)
                assert kv.count() == len(PEOPLE)
                diary.reshard(1)
                stop(diary.groups[1])
                assert [kv.read(who) for who in PEOPLE] == [[0, 1, 2]] * len(PEOPLE)
        finally:
            gateway.close()


def test_client_of_one_shard_keeps_the_first_shard_informed_that_it_lives() -> None:
    """The shard that receives its owned keys asks all shards that remain whether they hear from it."""
    with spread(1, 2) as diary:
        polls: SimpleQueue[bytes] = SimpleQueue()
        diary.groups[0].poll = lambda node, poll, done: polls.put(poll)  # type: ignore[method-assign]
        directory: Any = Directory(diary)
        directory.describe = lambda target: Description("id", {"count": False}, {}, {target.group: [1, 2, 3]})
        gateway = Gateway(GatewayConfig("127.0.0.1", 0, TokenSet([TOKEN]), None, allows_plain=True), directory)
        try:
            with rayraft.connect(f"rayraft://127.0.0.1:{gateway.port}/diary#1", token=TOKEN):
                owner = rayraft.this_process()
                assert msgpack.decode(polls.get(timeout=WAIT_TIMEOUT), type=Poll).topic == f"@{owner}"
        finally:
            gateway.close()

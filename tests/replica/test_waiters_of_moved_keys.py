"""A call that waits for a key is woken when the key leaves the shard, so that its client can follow the key."""

import pytest

import rayraft
from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.wire.requests import LATEST_RULES, Status, pack_calls
from rayraft.machine.wire.wait_polls import ParkedCall, Roster, decode_wakeups
from tests.replica.support import Caller, Group


@rayraft.by_key("letters")
class Mailboxes:
    def __init__(self) -> None:
        self.letters: dict[str, str] = {}

    @rayraft.command(key="user", when=lambda self, user: user in self.letters)
    def take(self, user: str) -> str:
        return self.letters.pop(user)

    @rayraft.query(key="user", when=lambda self, user: user in self.letters)
    def peek(self, user: str) -> str:
        return self.letters[user]


@pytest.mark.parametrize("method", ["take", "peek"])
def test_only_the_call_whose_key_has_moved_is_woken(method: str) -> None:
    group = Group(Mailboxes, voters=(1,))
    group[1].raft.rules = LATEST_RULES
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, ASSIGN_SHARD, 0, 1)
    users = ["leaves", "stays"]
    roster = Roster(1)
    for number, user in enumerate(users):
        roster.add(number, ParkedCall(pack_calls([encode_call(method, (user,), {})])))
    woken: set[str] = set()

    def on_response(data: bytes) -> None:
        assert data[0] == Status.OK
        assert roster.poll is not None
        woken.update(users[number] for number in roster.on_response(roster.poll, decode_wakeups(data[1:])))

    def keep_polling() -> None:
        for _ in range(20):
            if (poll := roster.next_poll(caller.session)) is not None:
                leader.watch(poll.encode(), on_response, roster)
            group.step()

    keep_polling()
    assert not woken
    caller.run(leader, BEGIN_SENDING, 1, [slot_for_key("leaves")])
    keep_polling()
    assert woken == {"leaves"}

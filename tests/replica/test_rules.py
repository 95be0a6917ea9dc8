"""Commands run under the rules of their log entry, which every member must support."""

import io
from datetime import timedelta
from typing import Any

import pytest

import rayraft
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.testing import Sandbox
from tests.machine.support import Log, for_both_stores, replicated, saved, value
from tests.replica.support import Caller, Group

HOUR = timedelta(hours=1)


class Cart:
    def __init__(self, shop: Shop) -> None:
        self.shop = shop

    def clear(self) -> None: ...


class Shop:
    def __init__(self) -> None:
        self.cart = Cart(self)
        self.calls: list[str] = []

    @rayraft.command
    def schedule(self, delay: Any, target: str = "own") -> int:
        methods = {
            "own": self.clear,
            "private": self.__clear,
            "parent": self.cart.shop.clear,
            "part": self.cart.clear,
            "branch": Shop().clear,
        }
        return (rayraft.on_process_exit if isinstance(delay, str) else rayraft.after)(delay, methods[target])

    def clear(self) -> None:
        self.calls.append("clear")

    def __clear(self) -> None:
        self.clear()

    @rayraft.query
    def called(self) -> list[str]:
        return self.calls


@pytest.mark.parametrize("trigger", [1, "process"])
@pytest.mark.parametrize("target", ["part", "branch"])
def test_method_of_another_object_is_rejected(target: str, trigger: Any) -> None:
    group = Group(Shop, voters=(1,))
    leader = group.elect()
    leader.log_time.start()
    with pytest.raises(rayraft.BadCall, match="of the replicated Shop itself"):
        Caller(group, leader).run(leader, "schedule", trigger, target)


@pytest.mark.parametrize("target", ["own", "private", "parent"])
def test_own_method_is_called_after_a_restore(target: str) -> None:
    group = Group(Shop, voters=(1,))
    leader = group.elect()
    leader.log_time.start()
    leader.machine.restore(io.BytesIO(saved(leader.machine)))  # type: ignore[arg-type]
    Caller(group, leader).run(leader, "schedule", timedelta(seconds=1), target)
    group.until(lambda: leader.machine.services.owner.calls == ["clear"])


def test_entries_without_rules_replay_unchanged() -> None:
    log = Log(replicated(Shop))
    session = log.open_session()
    assert value(log.send(session, 1, "schedule", 1, "part")) == 1
    with pytest.raises(rayraft.BadCall, match="non-negative number of seconds"):
        value(log.send(session, 2, "schedule", HOUR))


def test_rules_wait_for_every_member_and_then_outlast_an_absent_one() -> None:
    group = Group(Shop)
    leader = group.elect()
    caller = Caller(group, leader)
    for replica in [leader, *group.followers()]:
        with pytest.raises(rayraft.BadCall):
            caller.run(leader, "schedule", HOUR)
        replica.log_time.start()
        group.rest(3)
    assert caller.run(leader, "schedule", HOUR) == 1
    group.isolate_leader()
    assert caller.run(group.elect(), "schedule", HOUR) == 2
    restored = replicated(Shop)
    restored.restore(io.BytesIO(saved(leader.machine)))  # type: ignore[arg-type]
    assert restored.sessions.rules == LATEST_RULES


def test_new_group_keeps_the_latest_rules_through_a_restart_even_if_a_member_never_answers() -> None:
    group = Group(Shop)
    leader = group.elect()
    voters = list(leader.raft.progress)
    failed, survivor = group.followers()
    group.kill(failed.raft.id)
    leader.raft.progress[failed.raft.id].rules = None
    for replica in (leader, survivor):
        replica.log_time.start()
    group.rest(3)
    assert leader.log_time.shared_rules() == 0
    last_index = leader.raft.log.last
    assert not leader.proposer.log_rules(voters, LATEST_RULES)
    group.until(lambda: leader.proposer.log_rules(voters, LATEST_RULES))
    assert leader.raft.log.last == last_index + 1

    for node in (leader.raft.id, survivor.raft.id):
        group.kill(node)
        group.start(node)
        group[node].log_time.start()
    leader = group.elect()
    group.rest(3)
    assert leader.raft.progress[failed.raft.id].rules is None
    assert Caller(group, leader).run(leader, "schedule", HOUR) == 1
    assert leader.machine.sessions.rules == LATEST_RULES


@for_both_stores
def test_invalid_ttl_in_a_command_changes_nothing(store_class: Any) -> None:
    class Sessions(store_class):  # type: ignore[misc]
        @rayraft.command
        def renew(self, token: str, duration: Any) -> None:
            self.put("ann", token, ttl=duration)

    with Sandbox() as sandbox:
        sessions = sandbox.start(Sessions)
        sessions.renew("old", HOUR)
        for ttl in (-5, -HOUR, float("nan"), "soon"):
            with pytest.raises(rayraft.BadCall, match="non-negative number"):
                sessions.renew("new", ttl)
            with pytest.raises(rayraft.BadCall, match="non-negative number"):
                sessions.commit({}, {}, {"ann": "new"}, [], {"ann": (ttl, False)})
        assert sessions.get("ann") == "old"
        sandbox.advance(2 * HOUR)
        assert not sessions.contains("ann")

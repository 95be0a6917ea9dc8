"""Commands run under the rules of their log entry, which every member must support."""

import io
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.wire.requests import OLDEST_WRITTEN_RULES
from rayraft.replica import Replica
from rayraft.testing import Sandbox
from tests.machine.support import Log, for_both_stores, replicated, saved, value
from tests.replica.support import Caller, Group

HOUR = timedelta(hours=1)
NEWER_RULES = OLDEST_WRITTEN_RULES + 1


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
    leader.timing.log_time.start()
    with pytest.raises(rayraft.BadCall, match="of the replicated Shop itself"):
        Caller(group, leader).run(leader, "schedule", trigger, target)


@pytest.mark.parametrize("target", ["own", "private", "parent"])
def test_own_method_is_called_after_a_restore(target: str) -> None:
    group = Group(Shop, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    leader.machine.restore(io.BytesIO(saved(leader.machine)))  # type: ignore[arg-type]
    Caller(group, leader).run(leader, "schedule", timedelta(seconds=1), target)
    group.until(lambda: leader.machine.services.owner.calls == ["clear"])


def test_entries_without_rules_replay_unchanged() -> None:
    log = Log(replicated(Shop))
    session = log.open_session()
    assert value(log.send(session, 1, "schedule", 1, "part")) == 1
    with pytest.raises(rayraft.BadCall, match="non-negative number of seconds"):
        value(log.send(session, 2, "schedule", HOUR))


def rules_of_next_entry(group: Group, leader: Replica) -> int:
    Caller(group, leader).run(leader, "schedule", HOUR)
    return leader.machine.sessions.rules


def test_newer_rules_wait_for_every_member_and_then_outlast_an_absent_one() -> None:
    group = Group(Shop)
    for replica in group.replicas.values():
        replica.raft.rules = OLDEST_WRITTEN_RULES
    leader = group.elect()
    for replica in [leader, *group.followers()]:
        assert rules_of_next_entry(group, leader) == OLDEST_WRITTEN_RULES
        replica.raft.rules = NEWER_RULES
        group.rest(3)
    assert rules_of_next_entry(group, leader) == NEWER_RULES
    group.isolate_leader()
    assert rules_of_next_entry(group, group.elect()) == NEWER_RULES
    restored = replicated(Shop)
    restored.restore(io.BytesIO(saved(leader.machine)))  # type: ignore[arg-type]
    assert restored.sessions.rules == NEWER_RULES


def test_member_that_has_never_answered_supports_the_oldest_written_rules() -> None:
    group = Group(Shop)
    for replica in group.replicas.values():
        replica.raft.rules = NEWER_RULES
    group.cut = {3}
    assert rules_of_next_entry(group, group.elect(1, 2)) == OLDEST_WRITTEN_RULES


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


def test_only_the_context_compares_the_rules_of_an_entry() -> None:
    """A comparison elsewhere would hide whether it means a command or the whole entry."""
    comparison = re.compile(r"APPLY_CONTEXT\.rules (<|>|==|!=)")
    sources = Path(rayraft.__file__).parent.rglob("*.py")
    assert not [path for path in sources if comparison.search(path.read_text())]


def test_new_group_logs_its_rules_although_a_voter_is_silent() -> None:
    group = Group(Shop)
    leader = group.elect()
    voters = list(leader.raft.progress)
    failed, survivor = group.followers()
    group.kill(failed.raft.id)
    leader.raft.progress[failed.raft.id].rules = None
    for replica in (leader, survivor):
        replica.timing.log_time.start()
    group.rest(3)
    assert leader.timing.log_time.shared_rules() == OLDEST_WRITTEN_RULES
    last_index = leader.raft.log.last
    group.until(lambda: leader.writes.proposer.log_rules(voters, NEWER_RULES))
    assert (leader.raft.log.last, leader.machine.sessions.rules) == (last_index + 1, NEWER_RULES)

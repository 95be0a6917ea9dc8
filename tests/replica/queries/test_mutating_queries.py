"""A query changes the object of the node that answers it. The change is undone, and the group learns the fact."""

from collections import defaultdict
from typing import Any

import pytest

from rayraft.machine.api.decorators import command, query
from rayraft.machine.checks import query_check
from rayraft.machine.wire.requests import SEND_AS_COMMANDS_REPLY, Consistency
from rayraft.replica import Replica
from tests.replica.support import Caller, Group, ask, compare, healthy, result_of


class Votes:
    def __init__(self) -> None:
        self.counts: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))

    @command
    def vote(self, place: str, name: str) -> None:
        self.counts[place][name] += 1

    @query
    def votes_for(self, place: str, name: str) -> int:
        return self.counts[place][name]


def votes(group: Group, replica: Replica, place: str, name: str) -> Any:
    answers = ask(replica, "votes_for", place, name, reads=Consistency.FOLLOWER)
    group.until(lambda: answers)
    return result_of(answers)


@pytest.fixture
def group() -> Group:
    group = Group(Votes, digest_entries=1000)
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    caller = Caller(group, group.elect())
    for _ in range(3):
        caller.run(group.elect(), "vote", "here", "ann")
    return group


def rebuilt(group: Group) -> int:
    return sum(replica.counters.rebuilt for replica in group.replicas.values())


def writers(group: Group) -> set[tuple[str, ...]]:
    return {replica.status().writing_queries for replica in group.replicas.values()}


@pytest.mark.parametrize("is_on_leader", [True, False])
def test_change_is_undone_and_every_node_learns_to_redirect_the_query(group: Group, is_on_leader: bool) -> None:
    leader = group.elect()
    replica = next(each for each in group.replicas.values() if (each is leader) == is_on_leader)
    answers = ask(replica, "votes_for", "here", "bob", reads=Consistency.FOLLOWER)
    group.until(lambda: answers and writers(group) == {("votes_for",)})
    assert answers == [SEND_AS_COMMANDS_REPLY + b"votes_for"]
    assert replica.machine.services.owner.counts == {"here": {"ann": 3}}
    assert Caller(group, leader).run(leader, "votes_for", "here", "carl") == 0
    compare(group)
    group.rest()
    assert healthy(group)
    assert (group.elect(), rebuilt(group)) == (leader, 0)
    for each in group.replicas.values():
        assert each.machine.services.owner.counts == {"here": {"ann": 3, "carl": 0}}


def test_divergence_makes_commands_of_the_queries_that_were_not_checked(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("FREE_SAMPLE_SECONDS", "MAX_SAMPLE_SECONDS"):
        monkeypatch.setattr(query_check, name, -1e9)
    leader = group.elect()
    for _ in range(query_check.FIRST_CALLS):
        assert votes(group, leader, "here", "ann") == 3
    assert votes(group, leader, "here", "bob") == 0  # deep inside, and the first calls were good
    compare(group)
    group.until(lambda: rebuilt(group) == 1 and healthy(group) and writers(group) == {("votes_for",)})
    leader.checks.divergence_check.record_cause("no command was found")
    assert str(leader.status().divergence).endswith("these now run as commands: votes_for")

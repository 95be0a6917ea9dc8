"""A query changes the object of the node that answers it. The change is undone, and the query is named."""

from collections import defaultdict
from typing import Any

import pytest

from rayraft.machine.api.decorators import command, query
from rayraft.machine.checks import query_guard
from rayraft.machine.wire.requests import Consistency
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
    caller = Caller(group, group.elect())
    for _ in range(3):
        caller.run(group.elect(), "vote", "here", "ann")
    return group


def rebuilt(group: Group) -> int:
    return sum(replica.counters.rebuilt for replica in group.replicas.values())


def test_query_that_adds_defaultdict_keys_causes_no_divergence(group: Group) -> None:
    leader = group.elect()
    for number in range(5):
        assert votes(group, leader, f"nowhere {number}", "bob") == 0
        compare(group)
        group.rest()
    assert healthy(group)
    assert (group.elect(), rebuilt(group)) == (leader, 0)


def test_query_that_silently_mutates_state_is_reported_as_the_cause_of_the_divergence(group: Group) -> None:
    leader = group.elect()
    for _ in range(query_guard.INITIAL_FULLY_CHECKED_CALLS + 1):
        assert votes(group, leader, "here", "ann") == 3
    votes(group, leader, "here", "bob")  # deep inside, and the first calls were good
    compare(group)
    group.until(lambda: rebuilt(group) == 1 and healthy(group))
    group.until(lambda: leader.status().divergence.culprit)
    leader.divergence_check.record_cause("no command was found")
    told = str(leader.status().divergence)
    assert "the query votes_for of Votes changes the object (counts)" in told
    assert "A command must" not in told
    for replica in group.replicas.values():  # neither there nor anywhere else
        for name in ("bob", "carl", "dora"):
            assert votes(group, replica, "here", name) == 0
            compare(group)
            group.rest()
    assert rebuilt(group) == 1

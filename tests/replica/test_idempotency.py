"""A leader runs commands with idempotency keys only if every member supports them."""

import pytest

from rayraft.errors import BadCall
from rayraft.machine.calls import KEYED_CALL_METHOD, encode_call
from rayraft.machine.idempotency import USER_KEYS
from rayraft.machine.wire.requests import FRAGMENT_RULES, Status
from tests.replica.support import Caller, Group, result_of

INCREMENT = KEYED_CALL_METHOD, USER_KEYS, "key", b"", encode_call("increment", ("count",), {})
PROBE = KEYED_CALL_METHOD, USER_KEYS, "", b"", b""


def current_group() -> Group:
    group = Group()
    for replica in group.replicas.values():
        replica.log_time.start()
    return group


def test_new_group_defers_a_key_until_it_has_heard_from_every_member():
    group = current_group()
    group.cut = {3}
    caller = Caller(group, leader := group.elect(1, 2))
    with pytest.raises(BadCall, match="on every node"):
        caller.run(leader, *PROBE)
    answers = caller.submit(leader, *INCREMENT)
    group.until(lambda: answers)
    assert answers[0][0] == Status.BUSY
    group.cut = set()
    group.until(group.all_equal)
    answers = caller.repeat(leader, caller.number)
    group.until(lambda: answers)
    assert result_of(answers) == 1

    group.isolate_leader()
    successor = group.elect(*group.replicas.keys() - {leader.raft.id})
    assert caller.run(successor, *INCREMENT) == 1


def test_key_is_refused_while_a_member_runs_an_older_version():
    group = current_group()
    group[3].raft.rules = FRAGMENT_RULES
    group.cut = {3}
    leader = group.elect(1, 2)
    group.cut = set()
    group.until(group.all_equal)
    caller = Caller(group, leader)
    with pytest.raises(BadCall, match="on every node"):
        caller.run(leader, *INCREMENT)
    assert caller.run(leader, "increment", "count") == 1

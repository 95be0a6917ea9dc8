"""An idempotency key holds from the first command of a group, and under every later leader."""

from rayraft.machine.calls import KEYED_CALL_METHOD, encode_call
from rayraft.machine.idempotency import USER_KEYS
from tests.replica.support import Caller, Group

INCREMENT = KEYED_CALL_METHOD, USER_KEYS, "key", b"", encode_call("increment", ("count",), {})


def current_group() -> Group:
    group = Group()
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    return group


def test_new_group_accepts_a_key_before_it_has_heard_from_every_member():
    group = current_group()
    group.cut = {3}
    caller = Caller(group, leader := group.elect(1, 2))
    assert caller.run(leader, *INCREMENT) == 1
    group.cut = set()
    group.until(group.all_equal)

    group.isolate_leader()
    successor = group.elect(*group.replicas.keys() - {leader.raft.id})
    assert caller.run(successor, *INCREMENT) == 1

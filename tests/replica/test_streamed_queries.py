"""A new group answers streamed queries, and a retry gets the same answers."""

from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.streamed_queries import to_streamed
from rayraft.machine.wire.requests import Status, encode_request
from tests.replica.support import Caller, Group, status_of

INCREMENT = encode_call("increment", ("n",), {})
GET = to_streamed(encode_call("get", ("n",), {}))


def test_query_is_answered_before_every_member_has_announced_its_rules() -> None:
    group = Group()
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    group.cut = {3}
    leader = group.elect(1, 2)
    caller = Caller(group, leader)
    caller.requests[1] = encode_request(caller.session, 1, 0, [INCREMENT, GET, INCREMENT])
    for _ in ("first attempt", "retry"):
        answers = caller.repeat(leader, 1)
        group.until(answers.copy)
        assert status_of(answers) is Status.OK
        assert decode_results(answers[0][1:]) == [1, 1, 2]
    assert leader.machine.services.owner.get("n") == 2

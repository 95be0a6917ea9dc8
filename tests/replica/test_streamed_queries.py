"""A leader declines streamed queries while the group's rules would make them fail."""

import pytest

from rayraft.machine.calls import decode_results, encode_call
from rayraft.machine.streamed_queries import STREAM_PROBE, decline_queries, to_streamed
from rayraft.machine.wire.requests import RECOVERY_RULES, Status, encode_request
from tests.replica.support import Caller, Group, status_of

INCREMENT = encode_call("increment", ("n",), {})
GET = to_streamed(encode_call("get", ("n",), {}))


@pytest.mark.parametrize(
    ("member", "calls", "expected"),
    [
        ("current", [INCREMENT, GET, INCREMENT], [1, 1, 2]),
        ("older", [INCREMENT, GET, INCREMENT], [1]),
        ("silent", [INCREMENT, GET, INCREMENT], [1]),
        ("silent", [GET, INCREMENT], []),
    ],
)
def test_query_is_declined_unless_every_member_supports_it(
    member: str, calls: list[bytes], expected: list[int]
) -> None:
    group = Group()
    for replica in group.replicas.values():
        replica.log_time.start()
    if member == "older":
        group[3].raft.rules = RECOVERY_RULES - 1
    group.cut = {3}
    leader = group.elect(1, 2)
    if member != "silent":
        group.cut = set()
        group.until(group.all_equal)
    caller = Caller(group, leader)
    caller.requests[1] = encode_request(caller.session, 1, 0, calls)
    for _ in ("first attempt", "retry"):
        answers = caller.repeat(leader, 1)
        group.until(answers.copy)
        assert status_of(answers) is Status.OK
        assert decode_results(answers[0][1:]) == expected
    assert leader.machine.services.owner.get("n", 0) == max(expected, default=0)


def test_probe_and_malformed_request_are_logged_unchanged() -> None:
    probe = encode_request(1, 1, 0, [STREAM_PROBE, INCREMENT])
    malformed = encode_request(1, 1, 0, [GET])[:-1]
    assert decline_queries(probe) is probe
    assert decline_queries(malformed) is malformed

"""The questions to a group before it goes on after a command that ends its nodes."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from rayraft.errors import NoQuorum, RayraftError
from rayraft.machine.wire.requests import Status, reply
from rayraft.raft.repairs import Repair
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import poison_commands
from rayraft.ray.admin.poison_commands import is_stuck, retry_command, skip_command, stuck_command, wait_for_leader
from rayraft.ray.reports import slow_command_error
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica.administration import AdminRequest, CommitRepair, PlaceHold, ReleaseHold, TryAgain
from rayraft.replica.status import Stuck, repair_key

BROKEN = Stuck(7, (0, 1), "shrink('broken.png')", 3)
_orders: msgspec.msgpack.Decoder[AdminRequest] = msgspec.msgpack.Decoder(AdminRequest)


class ScriptedGroup:
    """Nodes that report what the test says, and go on once they were ordered to."""

    name = "pictures"

    def __init__(self, stuck: Mapping[NodeId, Stuck | None], absent: tuple[NodeId, ...] = ()) -> None:
        self.stuck, self.absent = dict(stuck), absent
        self.orders: list[AdminRequest] = []
        self.saved = False
        self.hold = 0
        self.behind: tuple[NodeId, ...] = ()  # the nodes that do not store the hold
        self.answers: list[bytes | Exception] = []  # to the next repairs, in place of OK
        self.honoured: list[Repair] = []

    def refresh(self) -> None:
        pass

    def leader(self, timeout_s: float) -> NodeId:
        if self.stuck[1] is not None:
            raise NoQuorum("no leader serves")
        return 1

    @property
    def nodes(self) -> list[NodeId]:
        return sorted(self.stuck)

    def take_snapshot(self, timeout_s: float) -> None:
        self.saved = True

    def status(self) -> dict[NodeId, NodeReport | Exception]:
        found: dict[NodeId, NodeReport | Exception] = dict.fromkeys(self.absent, TimeoutError("no answer within 5 s"))
        for node, stuck in self.stuck.items():
            replica: Any = SimpleNamespace(
                configuration=Configuration(tuple(sorted({*self.stuck, *self.absent}))),
                role="leader" if node == 1 else "follower",
                leader=1,
                serves=node == 1 and stuck is None,
                term=3,
                replay_refusal="",
                last_index=9,
                answering=(),
                hold_index=0 if node in self.behind else self.hold,
                hold_target=BROKEN.index if self.hold else 0,
                hold_nodes=(*self.stuck, *self.absent),
                highest_applied=stuck.reached if stuck else BROKEN.index,
                stuck=stuck,
                honoured=tuple(map(repair_key, self.honoured)),
            )
            found[node] = NodeReport(node, NodeState.RUNNING, None, None, 1, "", {}, "", 0, 0, replica)
        return found

    def actor(self, node: NodeId) -> Any:
        def order(data: bytes) -> bytes | Exception:
            self.orders.append(_orders.decode(data))
            self.hold = 9 if isinstance(self.orders[-1], PlaceHold) else 0
            if isinstance(self.orders[-1], PlaceHold | ReleaseHold):
                return reply(Status.OK)
            self.stuck = dict.fromkeys(self.stuck)
            return self.answers.pop(0) if self.answers else reply(Status.OK)

        return SimpleNamespace(order=SimpleNamespace(remote=order))


@pytest.fixture(autouse=True)
def answers_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poison_commands, "gather", lambda calls, timeout_s: calls)
    monkeypatch.setattr(poison_commands, "poll", lambda: range(5))


def skipped(group: Any, **settings: Any) -> Stuck:
    return skip_command(group, timeout=0.0, **settings)


def test_skip_command_skips_a_command_that_all_nodes_are_stuck_on() -> None:
    group = ScriptedGroup({1: BROKEN, 2: BROKEN, 3: BROKEN})
    assert stuck_command(group.status()) == BROKEN
    assert skipped(group) == BROKEN
    assert group.orders == [PlaceHold(7), CommitRepair(9, Repair(7, skipped=(0, 1)))]
    assert group.saved


def test_skip_command_is_rejected_unless_all_nodes_are_stuck() -> None:
    with pytest.raises(RayraftError, match="'pictures' is not stuck on any command"):
        skipped(ScriptedGroup({1: None, 2: None}))
    group = ScriptedGroup({1: BROKEN, 2: BROKEN, 3: None})
    with pytest.raises(RayraftError, match="node 3 may be able to apply it"):
        skipped(group)
    assert not group.orders


def test_skipping_a_stuck_command_is_aborted_if_a_node_lacks_the_log_of_the_leader() -> None:
    group = ScriptedGroup({1: BROKEN, 2: BROKEN, 3: BROKEN})
    group.behind = (3,)
    with pytest.raises(RayraftError, match=r"node 3: it does not receive the leader's log.*ignore_unreachable"):
        skipped(group)
    assert group.orders == [PlaceHold(7), ReleaseHold(9)]
    assert skipped(group, ignore_unreachable=True) == BROKEN


def test_skip_command_with_an_unreachable_node_requires_an_override() -> None:
    group = ScriptedGroup({1: BROKEN, 2: BROKEN}, absent=(3,))
    with pytest.raises(RayraftError, match=r"node 3: no answer.*ignore_unreachable"):
        skipped(group)
    assert not group.orders
    assert skipped(group, ignore_unreachable=True) == BROKEN


def test_skipping_a_previously_applied_command_requires_an_override() -> None:
    survivor = Stuck(5, (0, 0), "a", 3, reached=8)
    group = ScriptedGroup({1: BROKEN, 2: survivor})
    with pytest.raises(RayraftError, match=r"previously applied by node 2.*allow_acknowledged"):
        skipped(group)
    assert not group.orders
    assert skipped(group, allow_acknowledged=True) == BROKEN


def test_skipping_a_stuck_command_raises_if_it_was_applied_in_the_meantime() -> None:
    group = ScriptedGroup({1: BROKEN})
    group.answers = [reply(Status.REFUSED)]
    with pytest.raises(RayraftError, match="was not skipped: it was applied in the meantime"):
        skipped(group)


def test_skipping_a_stuck_command_checks_the_outcome_on_the_nodes_if_the_reply_is_lost() -> None:
    group: Any = ScriptedGroup({1: BROKEN})
    group.answers = [TimeoutError()]
    with pytest.raises(RayraftError, match="unknown whether"):
        skip_command(group)
    group = ScriptedGroup({1: BROKEN})
    group.answers, group.honoured = [TimeoutError()], [Repair(7, skipped=(0, 1))]
    assert skip_command(group) == BROKEN


def test_retrying_a_stuck_command_raises_if_another_operator_skipped_it() -> None:
    group: Any = ScriptedGroup({1: BROKEN})
    group.honoured = [Repair(7, skipped=(0, 1))]
    with pytest.raises(RayraftError, match="was not applied because another operator skipped it"):
        retry_command(group, timeout=0.0)


def test_retry_command_works_when_nodes_are_stuck_on_different_entries() -> None:
    group: Any = ScriptedGroup({1: BROKEN, 2: Stuck(5, (0, 0), "a", 3)})
    assert retry_command(group, timeout=0.0) == BROKEN
    assert TryAgain(7) in group.orders


def test_retrying_a_stuck_command_unblocks_a_log_that_was_paused_for_a_repair() -> None:
    group: Any = ScriptedGroup({1: BROKEN})
    group.hold = 9
    assert retry_command(group) == BROKEN
    assert group.orders == [TryAgain(7), ReleaseHold(9)]


def test_group_is_not_reported_stuck_if_only_a_witness_responds() -> None:
    """A witness applies nothing, so it is never stuck. The others are away, and nobody leads."""
    group: Any = ScriptedGroup({1: None}, absent=(2, 3))
    reports = group.status()
    reports[1].replica.configuration = Configuration((1, 2, 3), witnesses=(1,))
    assert not is_stuck(reports)


def test_wait_for_leader_returns_the_stuck_command_if_all_nodes_are_stuck() -> None:
    group: Any = ScriptedGroup({1: BROKEN, 2: BROKEN})
    assert wait_for_leader(group, 0.0) == BROKEN
    group.stuck[2] = None
    with pytest.raises(NoQuorum):
        wait_for_leader(group, 0.0)


def test_skip_command_kills_the_nodes_in_a_command_that_never_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    group = ScriptedGroup(dict.fromkeys((1, 2, 3), BROKEN))
    kills_left = {1: 3, 2: 1, 3: 2}
    stuck_reports = group.status
    busy = slow_command_error("shrink()", 5)

    def kill(node: NodeId) -> None:
        kills_left[node] -= 1

    def actor(node: NodeId) -> Any:
        return node if kills_left[node] else ScriptedGroup.actor(group, node)

    monkeypatch.setattr(group, "status", lambda: stuck_reports() | {n: busy for n, left in kills_left.items() if left})
    monkeypatch.setattr(group, "actor", actor)
    monkeypatch.setattr(poison_commands, "restart_process", kill)
    assert skipped(group) == BROKEN
    assert kills_left == {1: 0, 2: 0, 3: 0}


def test_skip_command_kills_no_node_while_a_leader_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    group = ScriptedGroup({1: None, 2: None})
    reports = group.status() | {3: slow_command_error("shrink()", 5)}
    monkeypatch.setattr(group, "status", lambda: reports)
    monkeypatch.setattr(poison_commands, "restart_process", pytest.fail)
    with pytest.raises(RayraftError, match="is not stuck"):
        skipped(group)

"""What `status`, `top` and the UI say about draining and lost machines, and about switching one off."""

import json
import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest
from ray.exceptions import ActorUnavailableError

from rayraft import cli
from rayraft.cli.reshard import PhaseDisplay
from rayraft.cli.status import _supervisor_activity_lines
from rayraft.cli.ui.machines import machine_fields
from rayraft.machine.sharding.reshard_request import ReshardRequest
from rayraft.raft.types import Configuration
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.admin.machine_status import GroupOnMachines, MachineStatus, SupervisorAnswer
from rayraft.ray.admin.switching_off import Outcome, switch_off
from rayraft.ray.control.policy import Rules, Supervision
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT, Machine, Place, Placement
from rayraft.ray.reports import slow_command_error
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.sharding.resharding import MOVING_PHASE
from tests.cli.support import FakeCluster, invoke, ledger, no_ray, replica, report

__all__ = ["ledger", "no_ray"]  # fixtures
THREE, FIVE = Configuration(voters=(1, 2, 3)), Configuration(voters=(1, 2, 3, 4, 5))
IDLE = Supervision(Rules(), 7, (), (), None)
NOW = 1000.0


def reports(
    configuration: Configuration = THREE,
    down: Collection[int] = (),
    behind: Collection[int] = (),
    homes: Mapping[int, str] | None = None,
) -> dict[int, NodeReport | Exception]:
    """Node 1 leads, and node N is on the machine mN unless ``homes`` says otherwise."""
    places = {node: Place("", (homes or {}).get(node, f"m{node}")) for node in configuration.members()}
    match = {node: 5 if node in behind else 9 for node in places}
    found: dict[int, NodeReport | Exception] = {node: TimeoutError("no answer") for node in down}
    for node in places.keys() - down:
        status = replace(replica("leader" if node == 1 else "follower", 9, 9), configuration=configuration, match=match)
        found[node] = replace(report(node, NodeState.RUNNING, None, status), home=places[node], places=places)
    return found


def group(
    found: Mapping[int, NodeReport | Exception] | None = None,
    supervision: SupervisorAnswer = IDLE,
    placement: Placement | None = UNCONSTRAINED_PLACEMENT,
) -> GroupOnMachines:
    status = GroupStatus(found or reports())
    return GroupOnMachines(status, next(iter(status.reports.values())).places, supervision, placement)


def live(names: str, draining: str = "", deadline: float = math.inf) -> Callable[[str], list[Machine]]:
    machines = [
        Machine(Place("", name), name, name, {}, (name,), deadline if name in draining.split() else None)
        for name in names.split()
    ]
    return lambda label: machines


def texts(lines: Iterable[tuple[str, str]]) -> list[str]:
    return [text.strip() for text, _ in lines]


def answers(found: GroupOnMachines, names: str, draining: str = "") -> list[str]:
    """Return the answers without the last, which is for all unused machines."""
    *named, others = texts(MachineStatus("kv", {"kv": found}, live(names, draining)).switch_off_summary())
    assert others.startswith("any other machine: yes, it holds no node of kv")
    return named


def problems(found: GroupOnMachines, names: str, draining: str = "", deadline: float = math.inf) -> list[str]:
    return texts(MachineStatus("kv", {"kv": found}, live(names, draining, deadline)).problem_summary(NOW))


# --- switching off ----------------------------------------------------------------------------------------------------


def test_healthy_group_has_no_problem_and_two_answers_in_a_cluster_of_any_size() -> None:
    names = " ".join(f"m{number}" for number in range(1, 50))
    assert problems(group(), names) == []
    assert answers(group(), names) == ["m1, m2, m3: yes, but kv then tolerates no further failure"]


def test_no_machine_counts_as_unused_while_the_home_of_a_node_is_unknown() -> None:
    found = group(reports(down={3}))
    found = found._replace(homes={node: found.homes[node] for node in (1, 2)})
    machines = MachineStatus("kv", {"kv": found}, live("m1 m2 m3"))
    assert machines.answer("m3").outcome is Outcome.FAILS
    assert texts(machines.switch_off_summary()) == ["m1, m2: no, kv would lose its majority"]


def test_machine_with_the_only_copy_or_a_majority_must_stay() -> None:
    assert answers(group(reports(Configuration(voters=(1,)))), "m1") == ["m1: no, kv would lose its only running copy"]
    assert answers(group(reports(homes={2: "m1"})), "m1 m3")[0] == "m1: no, kv would lose its majority"


def test_voters_that_share_a_machine_against_the_placement_cause_a_warning() -> None:
    def warnings(configuration: Configuration, placement: Placement | None) -> list[str]:
        found = group(reports(configuration, homes={3: "m1"}), placement=placement)
        return MachineStatus("kv", {"kv": found}, live("m1 m2")).colocation_warnings()

    [warning] = warnings(THREE, Placement())
    assert warning.startswith("machine m1 holds voters 1, 3 of kv")
    assert warning.endswith("`rayraft replace kv 3`")
    assert not warnings(THREE, Placement(allow_colocated=True))
    assert not warnings(THREE, None)
    assert not warnings(Configuration(voters=(1, 2), learners=(3,)), Placement())


def test_supervisor_that_has_crashed_is_reported_without_rays_error() -> None:
    [line] = _supervisor_activity_lines(ActorUnavailableError("RpcError: rpc_code: 14", None), ())
    assert line.startswith("unreachable: its process has exited; Ray restarts it")


def test_with_a_node_down_only_its_own_machine_may_go() -> None:
    assert answers(group(reports(down={3})), "m1 m2 m3") == [
        "m1, m2: no, kv would lose its majority",
        "m3: yes, and kv then tolerates as many failures as now (0)",
    ]


def test_group_without_a_majority_keeps_even_the_machines_of_its_down_nodes() -> None:
    assert answers(group(reports(down={2, 3})), "m1 m2 m3") == [
        "m1, m2, m3: no, kv already has too few working voters, and may need it to recover"
    ]


def test_answer_does_not_rely_on_a_machine_that_is_draining() -> None:
    assert answers(group(), "m1 m2 m3", "m3") == [
        "m1, m2: no, kv would lose its majority once m3 has gone",
        "m3 (draining): yes, but kv then tolerates no further failure",
    ]


def test_several_draining_machines_get_a_joint_answer() -> None:
    assert answers(group(), "m1 m2 m3", "m2 m3")[-1] == "m2, m3 together: no, kv would lose its majority"
    assert answers(group(reports(FIVE)), "m1 m2 m3 m4 m5", "m4 m5")[-2:] == [
        "m4, m5 (draining): yes, but kv then tolerates 1 more failure",
        "m4, m5 together: yes, but kv then tolerates no further failure",
    ]


def test_draining_machine_whose_nodes_have_left_may_go_and_is_no_problem() -> None:
    assert answers(group(), "m1 m2 m3 m9", "m9")[-1] == "m9 (draining): yes, it holds no node of kv"
    assert problems(group(), "m1 m2 m3 m9", "m9") == []


def test_witness_is_no_copy_and_neither_is_a_follower_that_is_behind_it() -> None:
    witnessed = Configuration(voters=(1, 2, 3), witnesses=(3,))
    assert answers(group(reports(witnessed)), "m1 m2 m3")[0].startswith("m1, m2, m3: yes")
    assert answers(group(reports(witnessed, down={2})), "m1 m3") == [
        "m1: no, kv would lose its only running copy",
        "m3: no, kv would lose its majority",
    ]
    assert "m1: no, kv would lose the only copy" in answers(group(reports(witnessed, behind={2})), "m1 m2 m3")[0]


def test_learner_is_not_needed_and_stands_in_for_no_voter() -> None:
    assert answers(group(reports(Configuration(voters=(1,), learners=(2,)))), "m1 m2") == [
        "m1: no, kv would lose its only running copy",
        "m2: yes, and kv then tolerates as many failures as now (0)",
    ]


def test_tolerance_is_the_number_of_failures_that_a_generated_group_survives(seeds: Callable[..., range]) -> None:
    for seed in seeds(100, soak=2000):
        chance = random.Random(seed)
        voters = (1, *chance.sample(range(2, 7), chance.randint(0, 4)))
        outgoing = tuple(chance.sample(range(1, 7), chance.choice([0, 3])))
        witnesses = voters[1 : 1 + chance.randint(0, len(voters) // 2)]
        configuration = Configuration(voters=voters, outgoing=outgoing, learners=(7,), witnesses=witnesses)
        members = configuration.members()
        down, stopped = {node for node in members[1:] if chance.random() < 0.1}, {chance.choice(members)}
        left = set(members) - down - stopped
        fatal = min(
            count
            for count in range(len(left) + 1)
            for failed in combinations(left, count)
            if not can_serve(configuration, left - set(failed))
        )
        answer = switch_off("kv", {"kv": GroupStatus(reports(configuration, down))}, {"kv": stopped})
        expected = (Outcome.SURVIVES, fatal - 1) if fatal else (Outcome.FAILS, None)
        assert (answer.outcome, answer.tolerance) == expected, seed


def can_serve(configuration: Configuration, running: set[int]) -> bool:
    halves = [set(half) for half in (configuration.voters, configuration.outgoing) if half]
    has_copy = bool(running & set(configuration.voters) - set(configuration.witnesses))
    return has_copy and all(2 * len(half & running) > len(half) for half in halves)


# --- draining and lost machines ---------------------------------------------------------------------------------------


def test_draining_machine_is_shown_with_its_deadline_the_supervisors_note_and_what_is_missing() -> None:
    waiting = replace(IDLE, notes=("node 3 has nowhere to go",), about=(3,))
    headline, action, missing = problems(group(supervision=waiting), "m1 m2 m3", "m3", NOW + 100)
    assert headline.startswith("machine m3 is draining (deadline ")
    assert headline.endswith(", in 1 min 40 s) and holds node 3")
    assert action == "supervisor: node 3 has nowhere to go"
    assert missing == "missing: 1 free machine that the placement of kv allows"
    assert "its deadline passed at" in problems(group(), "m1 m2 m3", "m3", NOW - 1)[0]
    assert "(no deadline)" in problems(group(), "m1 m2 m3", "m3")[0]


@pytest.mark.parametrize(
    ("supervision", "action"),
    [
        (None, "no supervisor is running"),
        (TimeoutError(), "the supervisor has not reported"),
        (replace(IDLE, rules=Rules(replace_after=None)), "replacement is disabled"),
    ],
)
def test_lost_machine_is_shown_even_if_nothing_will_replace_it(supervision: SupervisorAnswer, action: str) -> None:
    headline, shown = problems(group(reports(down={3}), supervision), "m1 m2 m4")
    assert headline == "machine m3 is lost and holds node 3"
    assert shown.startswith(action)


def test_group_without_a_quorum_gets_advice_and_asks_for_no_free_machine() -> None:
    fields = machine_fields({"kv": group(reports(down={1, 2}))}, live("m3"), NOW)["kv"]
    *_, headline, bring_back, last_resort = [line["text"] for line in fields["machine_problems"]]
    assert headline == "kv has no quorum, because these voters are down: node 1 on m1, node 2 on m2"
    assert "Bring those nodes back with their disks" in bring_back
    assert "`rayraft recover`" in last_resort


def test_election_or_slow_command_is_no_loss_of_quorum() -> None:
    assert GroupStatus(reports(down={1})).quorum_losses == []
    assert GroupStatus({**reports(down={1}), 2: slow_command_error("train", 9.0)}).quorum_losses == []
    assert GroupStatus({}).quorum_losses == []
    assert GroupStatus(reports(down={1, 2, 3})).quorum_losses == [1, 2, 3]


def test_node_whose_replacement_has_started_needs_no_further_machine() -> None:
    found = reports(Configuration(voters=(1, 2, 3), learners=(4,)))
    assert isinstance(found[4], NodeReport)
    found[4] = replace(found[4], replaces=3)
    assert problems(group(found), "m1 m2 m3 m4", "m3")[1:] == ["node 4 on m4 has been started to replace node 3"]


@pytest.mark.parametrize(
    ("placement", "missing"),
    [(Placement(), 1), (Placement(machines=("m1", "m2", "m3")), 2), (Placement(allow_colocated=True), 0), (None, None)],
)
def test_missing_machines_follow_the_placement(placement: Placement | None, missing: int | None) -> None:
    assert MachineStatus("kv", {"kv": group(placement=placement)}, live("m1 m2 m3 m4", "m2 m3")).missing == missing


def test_sharded_object_gets_the_answer_of_its_weakest_shard_and_one_machine_serves_all_shards() -> None:
    shards = {"kv": group(), "kv#1": group(reports(down={2}))}
    fields = machine_fields(shards, live("m1 m2 m3", "m3"), NOW)
    assert fields.keys() == {"kv", "kv#0", "kv#1"}
    assert fields["kv"]["leaving"] == {"m3": "draining"}
    whole = [line["text"] for line in (*fields["kv"]["machine_problems"], *fields["kv"]["switch_off"])]
    assert whole[0].endswith("holds node 3 of kv#0, node 3 of kv#1")
    assert "missing: 1 free machine that the placement of kv allows" in whole
    assert "m3 (draining): no, kv#1 would lose its majority" in whole
    assert fields["kv#0"]["switch_off"][-2]["text"].startswith("m3 (draining): yes")


def test_through_a_gateway_no_machine_counts_as_lost_and_the_answer_names_its_limit() -> None:
    machines = MachineStatus("kv", {"kv": group(reports(down={3}), placement=None)}, lambda label: None)
    assert machines.problem_summary(NOW) == []
    assert "drains are not visible" in machines.switch_off_question
    assert texts(machines.switch_off_summary())[0] == "m1, m2: no, kv would lose its majority"
    assert {each["condition"] for each in machines.to_json()["machines"]} == {"unknown"}


# --- the commands -----------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("ledger")
def test_status_shows_the_note_about_a_running_node_on_a_draining_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    note = "node 3 is on a draining machine, and no machine is free to replace it"
    monkeypatch.setattr(FakeCluster, "status", lambda self: reports(homes={3: "[red]m3"}))
    monkeypatch.setattr(FakeCluster, "supervision", lambda self: replace(IDLE, notes=(note,), about=(3,)))
    monkeypatch.setattr(cli.ray_status, "machines_labelled", live("m1 m2 [red]m3", "[red]m3"))
    output = invoke("status", "ledger").output
    assert "machine [red]m3 is draining (no deadline) and holds node 3" in output
    assert output.count(note) == 1
    assert "for ledger only: other groups may use it too" in output
    shown = json.loads(invoke("status", "ledger", "--json").stdout)
    survives = {
        "allowed": True,
        "outcome": "survives",
        "tolerance": 0,
        "text": "yes, but ledger then tolerates no further failure",
    }
    assert shown["switch_off_draining"] == survives
    assert shown["machines"][0] == {
        "machine": "[red]m3",
        "condition": "draining",
        "drain_deadline": None,
        "nodes": {"ledger": [3]},
        "actions": [f"supervisor: {note}"],
        "switch_off": survives,
    }


def test_status_and_reshard_show_the_same_progress(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    request = ReshardRequest(
        id="a", cluster_id="b", shards=2, previous=1, phase=MOVING_PHASE, slots_left=6144, slots_total=8192
    )
    monkeypatch.setattr("rayraft.ray.admin.group_status.reshard_request", lambda reports: request)
    assert texts(GroupStatus({}).reshard_summary()) == ["the reshard to 2 shards is running: moving keys, 25% moved"]
    PhaseDisplay().show(request)
    assert "moving keys: 25% moved" in capsys.readouterr().err

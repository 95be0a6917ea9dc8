"""What a supervisor's pass makes of reports and machines. Both are scripted, without Ray."""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.control import reconcile, supervisor
from rayraft.ray.control.policy import Action, RepairOperation, Rules, decide
from rayraft.ray.control.reconcile import ReconcilePass, SupervisorCache
from rayraft.ray.machines.placement import Machine, Place
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.sharding.layout import ShardLayout
from tests.ray.admin.test_admin_requests import pattern

Look = Callable[..., ReconcilePass]
DEADLINE = 60.0


@pytest.fixture
def look(monkeypatch: pytest.MonkeyPatch) -> Look:
    """Return a function that runs a pass. Node N is on machine N, and node 1 leads the voters 1, 2 and 3."""
    cache = SupervisorCache()
    monkeypatch.setattr(reconcile, "current_group_record", lambda *_: None)
    monkeypatch.setattr(reconcile, "gather", lambda *_: {})

    def run(
        deadlines: Mapping[int, float | None],
        replacements: Mapping[NodeId, NodeId] = {},
        drained: Container[str] = (),
        volumes: Sequence[bool] = (),
    ) -> ReconcilePass:
        """``deadlines`` has an entry for each live machine. ``volumes`` is the survey of machines 1, 2 and so on."""
        cache.disk_outlives_machine |= {Place("", str(n)): is_volume for n, is_volume in enumerate(volumes, 1)}
        machines = [Machine(Place("", str(n)), str(n), "", {}, (str(n),), at) for n, at in deadlines.items()]
        monkeypatch.setattr(reconcile, "alive_machines", lambda label: machines)
        configuration = Configuration(voters=(1, 2, 3), learners=tuple(replacements))
        homes = {node: Place("", str(node)) for node in configuration.members()}
        reports = {}
        for node, home in homes.items():
            cache.specs[node] = replace(pattern(), node_id=node, home=home, replaces=replacements.get(node, 0))
            replica = Mock(configuration=configuration, term=1, leader=1, commit=9, match={2: 9, 3: 9}, answering=())
            replica.configure_mock(role="leader" if node == 1 else "follower", stuck=None, log_term=1, last_index=9)
            if node in deadlines:
                report = NodeReport(node, NodeState.RUNNING, None, None, 1, "", {}, "", 0, 0, replica)
                reports[node] = replace(report, home=home, places=homes)
        cluster: Any = SimpleNamespace(name="g", nodes=list(homes), status=lambda _: reports, actor=Mock())
        return ReconcilePass(cluster, cache, drained)

    return run


def next_operation(found: ReconcilePass) -> RepairOperation | None:
    return decide(found.view, Rules(), max(member.health_since for member in found.view.members)).operation


def requested_machines(found: ReconcilePass) -> int:
    request = Mock()
    found.request_machines(request, Rules())
    return len(request.update.call_args.args[2])


def test_node_whose_drained_machine_has_left_is_replaced_as_soon_as_a_machine_is_free(look: Look) -> None:
    assert next_operation(look({1: None, 2: None, 3: DEADLINE})) is None
    assert next_operation(look({1: None, 2: None})) is None
    assert next_operation(look({1: None, 2: None, 4: DEADLINE})) is None
    assert next_operation(look({1: None, 2: None, 4: None})) == RepairOperation(Action.BEGIN_REPLACEMENT, 3)


def test_new_supervisor_replaces_a_node_at_once_only_if_its_machine_left_after_a_drain(look: Look) -> None:
    machines = {1: None, 2: None, 4: None}
    assert next_operation(look(machines, drained={"2", "5"}, volumes=[False, False])) is None
    assert next_operation(look(machines, drained={"3"})) == RepairOperation(Action.BEGIN_REPLACEMENT, 3)


@pytest.mark.parametrize("volumes", [[], [True, True], [False, True]])
def test_new_supervisor_waits_for_a_drained_disk_that_may_be_a_volume(look: Look, volumes: list[bool]) -> None:
    assert next_operation(look({1: None, 2: None, 4: None}, drained={"3"}, volumes=volumes)) is None


def test_drain_is_forgotten_when_the_machine_returns(look: Look) -> None:
    look({1: None, 2: None, 3: DEADLINE})
    look({1: None, 2: None, 3: None})
    assert next_operation(look({1: None, 2: None, 4: None})) is None


def test_one_machine_is_requested_per_draining_node_without_a_lasting_replacement(look: Look) -> None:
    assert requested_machines(look({1: None, 2: DEADLINE, 3: DEADLINE})) == 2
    assert requested_machines(look({1: None, 2: None, 3: DEADLINE, 4: None})) == 0
    assert requested_machines(look({1: None, 2: None, 3: DEADLINE, 4: None}, {4: 3})) == 0
    assert requested_machines(look({1: None, 2: None, 3: DEADLINE, 4: DEADLINE}, {4: 3})) == 1


def test_supervisor_reports_on_a_shard_that_it_has_yet_to_discover() -> None:
    starting: Any = SimpleNamespace(_supervised={}, _layout=ShardLayout.of_first_shard("s#"), _rules=Rules())
    assert supervisor.Supervisor.status(starting, "s#0").notes == ("this group is not supervised yet",)

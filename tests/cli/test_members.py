"""What `rayraft scale`, `replace` and `remove` do and say, on fake groups."""

import json
from collections.abc import Collection
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft import cli
from rayraft.raft.types import Configuration
from rayraft.ray.machines.placement import Place
from rayraft.ray.reports import slow_command_error
from rayraft.ray.spec import NodeReport, NodeState
from tests.cli.support import invoke, replica, report
from tests.cli.support import no_ray as no_ray


class Group:
    """A group with node 1 on the first of ``machines``, and so on. Scaling keeps the lowest IDs."""

    def __init__(self, name: str, machines: str, down: Collection[int] = ()) -> None:
        self.name = self._display_name = name
        self.places = {node: Place("", machine) for node, machine in enumerate(machines.split(), 1)}
        self.errors: dict[int, Exception] = dict.fromkeys(down, TimeoutError())
        self.requests: list[dict[str, Any]] = []

    @property
    def nodes(self) -> list[int]:
        return [*self.places]

    def configuration(self) -> Configuration:
        return Configuration(voters=tuple(self.places))

    def status(self) -> dict[int, NodeReport | Exception]:
        status = replace(replica("follower", 1, 1), configuration=self.configuration())
        return {
            node: self.errors.get(node) or replace(report(node, NodeState.RUNNING, None, status), home=place, places={})
            for node, place in self.places.items()
        }

    def scale(self, nodes: int, **options: Any) -> Configuration:
        self.places = dict([*self.places.items()][:nodes])
        return self.configuration()

    def remove_node(self, node: int, **options: Any) -> None:
        del self.places[node]

    def replace_node(self, node: int, **options: Any) -> int:
        self.requests.append(options)
        new = max(self.places) + 1
        old_place = self.places.pop(node)
        self.places[new] = Place("", options["machine"] or old_place.value)
        return new


@pytest.fixture
def groups(no_ray: None, monkeypatch: pytest.MonkeyPatch) -> list[Group]:
    """Return the list of running groups, for the test to fill."""
    running: list[Group] = []

    def find_groups(name: str, *_: object) -> list[Group]:
        return [group for group in running if name in (group.name, group.name.partition("#")[0])]

    def find_record(name: str, _: object) -> SimpleNamespace:
        return SimpleNamespace(places=find_groups(name)[0].places, template=SimpleNamespace(data_dir="/{machine}"))

    monkeypatch.setattr(cli.members, "VOTER_RETURN_SECONDS", 0.0)
    monkeypatch.setattr(cli.members, "find_groups", find_groups)
    monkeypatch.setattr(cli.node_homes, "list_groups", lambda: {group.name: group.nodes for group in running})
    monkeypatch.setattr(cli.node_homes, "find_cluster", lambda name, _: find_groups(name)[0])
    monkeypatch.setattr(cli.node_homes, "current_group_record", find_record)
    return running


def test_shard_that_joins_meanwhile_is_scaled_too(groups: list[Group]) -> None:
    class FirstShard(Group):
        def scale(self, nodes: int, **options: Any) -> Configuration:
            groups.append(Group("kv#1", "m1 m2 m3"))
            return super().scale(nodes)

    groups.append(FirstShard("kv#0", "m1 m2 m3"))
    assert invoke("scale", "kv", "3").stdout.splitlines() == [f"kv#{each} has 3 voters: 1, 2, 3" for each in (0, 1)]


def test_scale_names_the_free_machines_and_the_data_on_them(groups: list[Group]) -> None:
    groups.append(Group("kv", "m1 m2 m3 m4 m5", down=[5]))
    result = invoke("scale", "kv", "3")
    assert result.exit_code == 0
    assert result.stdout.splitlines() == [
        "kv has 3 voters: 1, 2, 3",
        "removed node 4; its data remains in data/node-4 on m4",
        "removed node 5, which was down; any data that it had remains in /m5/node-5 on m5",
        "now free, with no node of kv: m4, m5",
    ]


@pytest.mark.parametrize("name", ["kv", "kv#0"])
def test_machine_with_a_node_of_another_shard_is_not_free(groups: list[Group], name: str) -> None:
    groups += [Group("kv#0", "m1 m2 m3"), Group("kv#1", "m2 m1 m1", down=[2, 3])]
    lines = invoke("scale", name, "1").stdout.splitlines()
    assert "kv#0: removed node 2; its data remains in data/node-2 on m2" in lines
    assert lines[-2] == "now free, with no node of kv: m3"
    assert lines[-1] == ("still in use by kv: m1, m2" if name == "kv" else "still in use by kv: m2")


def test_no_machine_is_called_free_while_a_node_is_on_an_unknown_one(
    groups: list[Group], monkeypatch: pytest.MonkeyPatch
) -> None:
    groups.append(Group("kv", "m1 m2 m3 m4 m4", down=[4]))
    monkeypatch.setattr(cli.node_homes, "current_group_record", lambda *_: None)
    last = invoke("remove", "kv", "5").stdout.splitlines()[-1]
    assert last == "may still be in use, because a node of kv is on an unknown machine: m4"


def test_scale_fails_if_a_voter_is_still_down_but_scales_every_shard(groups: list[Group]) -> None:
    groups += [Group("kv#0", "m1 m2 m3", down=[2]), Group("kv#1", "m1 m2 m3 m4 m5")]
    result = invoke("scale", "kv", "3")
    assert result.exit_code == 1
    assert result.stderr.startswith("error: kv#0 has 1 voter down: 2 (on m2).")
    assert "`rayraft replace 'kv#0' 2`" in result.stderr
    assert groups[1].nodes == [1, 2, 3]


@pytest.mark.parametrize(
    ("arguments", "voters", "extra"),
    [
        (("scale", "kv", "3"), [1, 2, 3], {}),
        (("remove", "kv", "4"), [1, 2, 3], {}),
        (("replace", "kv", "4", "--machine", "m5"), [1, 2, 3, 5], {"new_node": 5}),
    ],
)
def test_json_has_the_voters_the_removed_nodes_and_the_free_machines(
    groups: list[Group], arguments: tuple[str, ...], voters: list[int], extra: dict[str, int]
) -> None:
    groups.append(Group("kv", "m1 m2 m3 m4"))
    removed = {"node": 4, "machine": "m4", "directory": "data/node-4", "was_up": True}
    assert json.loads(invoke(*arguments, "--json").stdout) == {
        "name": "kv",
        "groups": {"kv": {"voters": voters, "removed": [removed]}},
        "free_machines": ["m4"],
        "warnings": [],
        **extra,
    }


def test_voter_in_a_slow_command_is_not_down(groups: list[Group]) -> None:
    groups.append(Group("kv", "m1 m2 m3"))
    groups[0].errors[2] = slow_command_error("train", 9.0)
    assert invoke("scale", "kv", "3").exit_code == 0


def test_replace_moves_a_node_to_the_chosen_machine(groups: list[Group]) -> None:
    groups.append(Group("kv", "m1 m2 m3"))
    result = invoke("replace", "kv", "2", "--machine", "m4", "--directory", "/disk/kv", "--timeout", "7")
    assert result.stdout.splitlines() == [
        "replaced node 2 with node 4 (on m4)",
        "kv has 3 voters: 1, 3, 4",
        "removed node 2; its data remains in data/node-2 on m2",
        "now free, with no node of kv: m2",
    ]
    assert [(str(each["directory"]), each["timeout"]) for each in groups[0].requests] == [("/disk/kv", 7.0)]


def test_remove_succeeds_and_warns_of_another_voter_that_is_down(groups: list[Group]) -> None:
    groups.append(Group("kv", "m1 m2 m3 m4 m5", down=[1]))
    result = invoke("remove", "kv", "5")
    assert (result.exit_code, groups[0].nodes) == (0, [1, 2, 3, 4])
    assert result.stderr.startswith("warning: kv has 1 voter down: 1 (on m1).")


@pytest.mark.parametrize("command", ["replace", "remove"])
@pytest.mark.parametrize(
    ("name", "node", "error"),
    [
        ("kv", "1", "'kv' is sharded, and each shard has its own nodes: name one of kv#0, kv#1"),
        ("kv#1", "7", "'kv#1' has no node '7': use one of the IDs 1 (on m3), 2 (on m4)"),
        ("kv#1", "m3", "'kv#1' has no node 'm3': use one of the IDs 1 (on m3), 2 (on m4)"),
    ],
)
def test_wrong_input_gets_one_line_with_the_allowed_values(
    groups: list[Group], command: str, name: str, node: str, error: str
) -> None:
    groups += [Group("kv#0", "m1 m2"), Group("kv#1", "m3 m4")]
    result = invoke(command, name, node)
    assert (result.exit_code, result.stdout, result.stderr) == (2, "", f"error: {error}\n")
    assert [group.nodes for group in groups] == [[1, 2], [1, 2]]

"""The plan of which node runs on which machine, without Ray."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import rayraft
from rayraft.ray.machines.disk_survey import (
    Answer,
    DiskSurvey,
    NodeDirectory,
    read_directories,
    read_locations,
    write_locations,
)
from rayraft.ray.machines.placement import (
    MACHINE_LABEL,
    Machine,
    Place,
    Placement,
    choose_leaders,
    eligible_machines,
    machines_of,
    placement_of,
    plan,
    rebalancing_moves,
)
from rayraft.ray.machines.storage_checks import Ground
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup import plan as start_plan
from rayraft.storage.guards.identity import Identity, create_identity


def at(name: str) -> Place:
    return Place(MACHINE_LABEL, name)


def machine(name: str, address: str = "", **labels: str) -> Machine:
    labels[MACHINE_LABEL] = name
    return Machine(at(name), address or f"ip-{name}", f"host-{name}", labels, (f"id-{name}",))


def ray_node(address: str, *, machine: str = "", alive: bool = True) -> dict[str, Any]:
    return {
        "Alive": alive,
        "NodeManagerAddress": address,
        "NodeManagerHostname": f"host-{address}",
        "Labels": {MACHINE_LABEL: machine} if machine else {},
        "NodeID": f"id-{address}",
    }


THREE = [machine("a", zone="x"), machine("b", zone="y"), machine("c", zone="x")]


def check_plan(
    places: dict[int, Place], nodes: list[int], machines: list[Machine], rules: Placement, homes: dict[int, Place]
) -> None:
    """Check the rules for every plan, independently of how it is made."""
    assert sorted(places) == sorted(nodes)
    allowed = {found.place for found in eligible_machines(machines, rules)}
    assert set(places.values()) <= allowed, "a node outside the machines that the placement allows"
    everyone = [*places.values(), *homes.values()]
    if not rules.allow_colocated:
        for place in places.values():
            assert everyone.count(place) == 1, "two nodes on one machine"


# --- machines ---------------------------------------------------------------------------------------------------------


def test_live_machines_are_identified_by_label_or_else_by_address() -> None:
    found = machines_of(
        [ray_node("1.1", machine="m1"), ray_node("1.2"), ray_node("1.3", machine="m3", alive=False)], MACHINE_LABEL
    )
    assert [item.place for item in found] == [Place("", "1.2"), at("m1")]
    assert found[0].place.options() == {"resources": {"node:1.2": 0.001}, "scheduling_strategy": "DEFAULT"}
    assert found[1].place.options() == {"label_selector": {MACHINE_LABEL: "m1"}, "scheduling_strategy": "DEFAULT"}


def test_two_ray_nodes_on_the_same_host_count_as_one_machine() -> None:
    assert len(machines_of([ray_node("1.1"), ray_node("1.1")], MACHINE_LABEL)) == 1


def test_two_hosts_with_the_same_machine_label_are_rejected() -> None:
    with pytest.raises(rayraft.BadConfiguration, match=r"host-1\.1.*host-1\.2"):
        machines_of([ray_node("1.1", machine="m"), ray_node("1.2", machine="m")], MACHINE_LABEL)


def test_machine_recorded_by_ip_address_is_still_recognized_after_it_gets_a_label() -> None:
    assert machine("a", "1.1").is_at(Place("", "1.1"))
    assert not machine("a", "1.1").is_at(Place("", "1.2"))


@pytest.mark.parametrize(
    ("selector", "names"),
    [("x", "ac"), ("!x", "b"), ("in(x, y)", "abc"), ("!in(x,y)", ""), ("z", "")],
)
def test_labels_select_machines_as_rays_selectors_do(selector: str, names: str) -> None:
    assert "".join(found.name for found in eligible_machines(THREE, Placement(where={"zone": selector}))) == names


def test_placement_list_selects_and_orders_machines_by_host_or_address() -> None:
    rules = placement_of(["host-c", "ip-a", "nobody"])
    assert [found.name for found in eligible_machines(THREE, rules)] == ["c", "a"]


@pytest.mark.parametrize("given", ["m1", [1, 2], {"zone": 1}, 3])
def test_invalid_placement_values_are_rejected(given: Any) -> None:
    with pytest.raises(rayraft.BadConfiguration, match="placement must"):
        placement_of(given)


# --- plans ------------------------------------------------------------------------------------------------------------


def test_three_nodes_take_three_machines_in_the_order_of_the_list() -> None:
    assert plan("g", [1, 2, 3], THREE, placement_of(["c", "a", "b"]), {}) == {1: at("c"), 2: at("a"), 3: at("b")}


def test_too_few_machines_raises_an_error_with_advice() -> None:
    with pytest.raises(rayraft.NotEnoughMachines, match=r"needs 5 machines.*has 3 \(.*allow_colocated=True"):
        plan("g", [1, 2, 3, 4, 5], THREE, Placement(), {})
    with pytest.raises(rayraft.NotEnoughMachines, match=r"needs 1 more machine, .*its existing nodes use a, b, c"):
        plan("g", [4], THREE, Placement(), {1: at("a"), 2: at("b"), 3: at("c")})
    with pytest.raises(rayraft.NotEnoughMachines, match="needs 2 more machines"):
        plan("g", [3, 4, 5], THREE, Placement(), {1: at("a"), 2: at("b")})
    with pytest.raises(rayraft.NotEnoughMachines, match=r"has 2 that placement allows \([ac], [ac]\)"):
        plan("g", [1, 2, 3], THREE, Placement(where={"zone": "x"}), {})


@pytest.mark.parametrize("colocated", [True, False])
def test_unknown_machine_error_does_not_suggest_colocation(colocated: bool) -> None:
    with pytest.raises(
        rayraft.NotEnoughMachines, match=r"no machine that placement allows \(machines: a, b, c"
    ) as found:
        plan("g", [1], THREE, placement_of(["m1"], allow_colocated=colocated), {})
    assert "allow_colocated" not in str(found.value)


def test_colocated_nodes_are_spread_evenly() -> None:
    places = plan("g", [1, 2, 3, 4, 5], THREE, Placement(allow_colocated=True), {})
    assert sorted(list(places.values()).count(at(name)) for name in "abc") == [1, 2, 2]


@pytest.mark.parametrize(("machines", "groups"), [(3, 8), (5, 7), (12, 4), (12, 9)])
def test_shards_and_their_leaders_are_spread_evenly_over_machines(machines: int, groups: int) -> None:
    up = [machine(f"m{number:02}") for number in range(machines)]
    homes = {number: plan(f"kv#{number}", [1, 2, 3], up, Placement(), {}) for number in range(groups)}
    used = Counter(place for places in homes.values() for place in places.values())
    assert max(used.values()) - min(used.get(one.place, 0) for one in up) <= 1
    assert all(len(set(places.values())) == 3 for places in homes.values()), "a machine has one vote in a group"
    leaders = choose_leaders(homes)
    led = Counter(homes[number][node] for number, node in leaders.items())
    assert max(led.values()) <= -(-groups // machines) + 1


@given(
    st.dictionaries(st.integers(0, 6), st.lists(st.integers(0, 7), min_size=1, max_size=3, unique=True), min_size=1),
    st.sets(st.integers(0, 7), min_size=3),
)
def test_rebalancing_moves_even_out_the_nodes_per_machine(groups: dict[int, list[int]], up: set[int]) -> None:
    homes = {group: {node: at(f"m{place}") for node, place in enumerate(places, 1)} for group, places in groups.items()}
    machines = [at(f"m{number}") for number in sorted(up)]
    for moves, (group, node, place) in enumerate(rebalancing_moves(homes, machines)):
        assert place in machines
        assert place not in homes[group].values(), "a machine has one vote in a group"
        homes[group][node] = place
        assert moves < 30, "it comes to an end"
    load = Counter(place for places in homes.values() for place in places.values())
    assert set(load) <= set(machines)
    assert max(load.values()) - min(load[place] for place in machines) <= 1


def test_single_node_groups_are_spread_over_all_machines() -> None:
    firsts = {plan(f"group-{number}", [1], THREE, Placement(), {})[1] for number in range(30)}
    assert firsts == {at("a"), at("b"), at("c")}


names = st.sampled_from("abcdefgh")
clusters = st.lists(names, unique=True).map(lambda found: [machine(name) for name in found])
rules = st.builds(Placement, allow_colocated=st.booleans(), machines=st.lists(names, unique=True).map(tuple))
homes_ = st.dictionaries(st.integers(1, 5), names.map(at), max_size=4)


@given(clusters, rules, homes_, st.integers(1, 5))
def test_plan_obeys_placement_rules_and_fails_only_if_infeasible(
    machines: list[Machine], rules: Placement, homes: dict[int, Place], count: int
) -> None:
    nodes = list(range(10, 10 + count))
    candidates = eligible_machines(machines, rules)
    free = [item for item in candidates if item.place not in homes.values()]
    try:
        places = plan("g", nodes, machines, rules, homes)
    except rayraft.NotEnoughMachines:
        assert not candidates if rules.allow_colocated else len(free) < count
    else:
        check_plan(places, nodes, machines, rules, homes)


def test_planted_bug_that_ignores_existing_node_locations_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """This planted bug breaks rule 2: the machines of the other nodes are ignored."""
    homes = {1: at("a"), 2: at("b")}
    monkeypatch.setattr(Machine, "is_at", lambda *_: False)
    places = plan("g", [3], THREE, placement_of(["a", "b", "c"]), homes)
    with pytest.raises(AssertionError, match="two nodes on one machine"):
        check_plan(places, [3], THREE, Placement(), homes)


# --- groups that were founded before ----------------------------------------------------------------------------------


def disk(node: int, name: str, disk_id: str = "", file: int = 0) -> tuple[Place, NodeDirectory]:
    identity = Identity(
        group="g", cluster_id="c", node_id=node, disk_id=disk_id or f"disk-{node}", voters=(), sealed=True
    )
    return at(name), NodeDirectory(node, f"/node-{node}", identity, False, {}, file=file)


def settle(
    nodes: list[int], disks: list[tuple[Place, NodeDirectory]], machines: list[Machine], recorded: dict[int, Place]
) -> dict[int, Place]:
    answers = {up.place: Answer([found for place, found in disks if place == up.place], Ground()) for up in machines}
    template = NodeSpec("g", 1, "", b"", Settings().replica_config(1))
    return start_plan.assign_machines(template, nodes, DiskSurvey(answers, machines), recorded)


def test_each_node_starts_on_the_machine_that_has_its_disk() -> None:
    found = settle([1, 2, 3], [disk(1, "c"), disk(2, "a"), disk(3, "b")], THREE, {})
    assert found == {1: at("c"), 2: at("a"), 3: at("b")}


def test_node_follows_a_disk_moved_to_another_machine() -> None:
    assert settle([1], [disk(1, "c")], THREE, {1: at("a")}) == {1: at("c")}


def test_node_waits_for_its_offline_machine_even_if_others_are_free() -> None:
    disks = [disk(1, "a"), disk(2, "b")]
    recorded = {1: at("a"), 2: at("b"), 3: at("z")}
    assert settle([1, 2, 3], disks, THREE, recorded)[3] == at("z")


def test_node_with_a_missing_disk_starts_on_its_recorded_machine() -> None:
    assert settle([1, 2], [disk(1, "a")], THREE, {1: at("a"), 2: at("b")})[2] == at("b")


def test_node_without_a_recorded_location_gets_a_free_machine_if_any() -> None:
    assert settle([1, 2], [disk(1, "a")], THREE[:2], {}) == {1: at("a"), 2: at("b")}
    assert settle([1, 2], [disk(1, "a")], THREE[:1], {}) == {1: at("a")}


def test_nodes_on_a_shared_file_system_use_recorded_or_free_machines() -> None:
    everywhere = [disk(node, name) for node in (1, 2, 3) for name in "abc"]
    recorded = {1: at("b"), 2: at("c"), 3: at("a")}
    assert settle([1, 2, 3], everywhere, THREE, recorded) == recorded
    assert len(set(settle([1, 2, 3], everywhere, THREE, {}).values())) == 3


def test_two_disks_that_claim_the_same_node_id_are_rejected() -> None:
    with pytest.raises(rayraft.WrongDirectory, match=r"node 1 .*\(a, b\)"):
        settle([1], [disk(1, "a", "one"), disk(1, "b", "two")], THREE, {})


def test_copied_disk_is_not_mistaken_for_a_shared_file_system() -> None:
    """If either of the two could start, the group might forget what it has acknowledged."""
    copies = [disk(1, "a", "one", file=7), disk(1, "b", "one", file=8)]
    assert settle([1], copies, THREE, {1: at("b")}) == {1: at("b")}
    for recorded in ({}, {1: at("z")}):
        with pytest.raises(rayraft.WrongDirectory, match=r"node 1 .*\(a, b\)"):
            settle([1], copies, THREE, recorded)
    shared = [disk(1, "a", "one", file=7), disk(1, "b", "one", file=7)]
    assert settle([1], shared, THREE, {})


def test_recorded_location_keeps_a_node_on_its_offline_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """This planted bug breaks rule 3: without the recorded place, the node of an absent machine starts elsewhere."""
    recorded = {3: at("z")}
    assert settle([3], [], THREE, recorded) == {3: at("z")}
    assert settle([3], [], THREE, {}) != {3: at("z")}
    monkeypatch.setattr(start_plan, "plan", lambda *_: {3: at("a")})
    assert settle([3], [], THREE, recorded) == {3: at("z")}


# --- on the machine ---------------------------------------------------------------------------------------------------


def test_read_directories_reports_valid_empty_and_corrupt_directories(tmp_path: Path) -> None:
    create_identity(tmp_path / "node-1", group="g", cluster_id="c", node_id=1, voters=(1, 2, 3))
    write_locations(tmp_path / "node-1", {2: at("b")})
    (tmp_path / "node-2").mkdir()
    (tmp_path / "node-3").mkdir()
    (tmp_path / "node-3" / "identity").write_bytes(b"rubbish")
    (tmp_path / "node-x").mkdir()
    one, two, three = read_directories(str(tmp_path))
    assert one.identity is not None
    assert one.places == {2: at("b")}
    assert (two.identity, two.unclear) == (None, False)
    assert (three.identity, three.unclear) == (None, True)
    assert read_directories(str(tmp_path / "nowhere")) == []


def test_corrupt_locations_file_reads_as_empty(tmp_path: Path) -> None:
    write_locations(tmp_path, {1: at("a")})
    assert read_locations(tmp_path) == {1: at("a")}
    data = bytearray((tmp_path / "places").read_bytes())
    data[3] ^= 1
    (tmp_path / "places").write_bytes(data)
    assert read_locations(tmp_path) == {}

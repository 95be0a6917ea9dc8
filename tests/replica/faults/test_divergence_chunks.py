"""Digests that hash in chunks find a corrupt node, and comparisons from before them keep their meaning."""

import pytest

import rayraft
from rayraft.machine import replicated
from rayraft.machine.hashing import state_digests
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import CHUNK_RULES
from tests.machine.support import run
from tests.replica.faults.test_divergence_versions import Store
from tests.replica.support import Caller, Group, compare, corrupt, data_of, healthy, write


def compared_group(cls: type) -> Group:
    group = Group(cls, digest_entries=1000)
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    group.elect()
    group.rest()
    write(group, Caller(group, group.elect()), 70)
    compare(group)
    group.rest()
    return group


@pytest.mark.parametrize("cls", [Store, rayraft.KeyValue])
def test_a_corrupt_item_of_a_large_container_is_repaired(cls: type) -> None:
    group = compared_group(cls)
    follower = next(node for node, each in group.replicas.items() if not each.raft.is_leader)
    assert group[follower].machine.digests.comparison_tag.endswith("+linear" if cls is Store else "+chunks")
    corrupt(group, follower)
    compare(group)
    group.until(lambda: data_of(group[follower]).get("k0") == 0)


@pytest.mark.parametrize("cls", [Store, rayraft.KeyValue])
def test_a_logged_comparison_without_chunks_halts_no_node(cls: type) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_digests, "CHUNK_RULES", CHUNK_RULES + 1)
        group = compared_group(cls)
    for node in (1, 2, 3):
        group.start(node)
    write(group, Caller(group, group.elect()), 1)
    group.rest()
    assert healthy(group)
    assert not any(each.status().divergence for each in group.replicas.values())


def test_older_rules_keep_their_digest_and_tag() -> None:
    machine = replicated.ReplicatedMachine(ObjectMachine(Store))
    run(machine.machine, "put", "numbers", [*range(100)])
    machine.sessions.rules = CHUNK_RULES - 1
    assert (machine.digests.comparison_tag, machine.digests.for_comparison()[:-1]) == (
        machine.digests.tag,
        machine.digest(),
    )
    machine.sessions.rules = CHUNK_RULES
    assert machine.digests.comparison_tag != machine.digests.tag
    assert machine.digests.for_comparison()[:-1] != machine.digest()

"""The leader's machine is cut off. The majority serves, the minority refuses calls, and nothing is lost."""

import pytest

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.records import NodeObservation
from tests.emulated.support import CLIENTS, assert_nothing_lost, commands_of, leader_on_a_worker, wait_for_commands

pytest_plugins = ["tests.emulated.shared"]
pytestmark = pytest.mark.cluster


def wait_for_refusals(group: Group, machine: int, after: NodeObservation) -> list[str]:
    """Wait for errors of calls that clients of this machine began after ``after``, and return them."""

    def refused() -> list[tuple[float, str]]:
        return [
            (failed.at - call.invoked, failed.error)
            for failed in group.books.failures
            if str((call := failed.operation).client).startswith(f"m{machine}-") and call.invoked > after.at
        ]

    found = group.wait_until(refused, f"the clients on m{machine} are not refused")
    assert max(seconds for seconds, _ in found) < 10 * CLIENTS.timeout_s, "a call has a deadline of its own"
    return [error for _, error in found]


def assert_replaced(group: Group, old: NodeObservation) -> None:
    """Assert that another node leads in a new term and serves, while the old leader refuses its clients."""
    others = [home for home in group.homes if home != old.machine]
    new = group.wait_for_leader(others)
    assert new.term > old.term
    wait_for_commands(group, 100)
    before = commands_of(group, old.machine)
    assert set(wait_for_refusals(group, old.machine, old)) == {"CommandTimeout"}
    assert commands_of(group, old.machine) == before, "the minority serves nobody"
    group.wait_until(lambda: not group.now()[old.machine].serves, "the old leader does not notice")


def assert_back(group: Group, old: NodeObservation) -> None:
    """Assert that the old leader follows after healing, and that its clients are served again."""
    group.wait_until_whole()
    seen = group.now()[old.machine]
    assert seen.term > old.term
    before = commands_of(group, old.machine)
    group.wait_until(lambda: commands_of(group, old.machine) > before + 10, "no service after healing")


def test_isolated_leader_is_replaced_and_rejoins_after_healing(group: Group) -> None:
    group.start_stations(CLIENTS)
    group.wait_until_whole()
    wait_for_commands(group, 50)
    old = leader_on_a_worker(group)
    group.machines.isolate(old.machine)
    assert_replaced(group, old)
    group.machines.heal()
    assert_back(group, old)
    assert_nothing_lost(group)

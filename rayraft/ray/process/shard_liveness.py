"""Ask the other shards of an object whether they receive keepalives from client processes."""

from collections.abc import Collection
from concurrent.futures import as_completed
from typing import NamedTuple

from rayraft.ray.discovery.names import Groups, find_nodes, layout_in, list_groups, object_name_of, shard_numbers_in
from rayraft.ray.dispatch import call_node

LEADER_TIMEOUT_SECONDS = 10.0


class TimeoutReport(NamedTuple):
    """A leader's reply."""

    processes: list[str]  # those whose keepalives have timed out
    shard_count: int  # see `rayraft.sharding.layout.known_shard_count`


def timed_out_on_all_shards(group: str, processes: Collection[str]) -> list[str]:
    """Return the processes that no shard of the group's object hears from. Raises if a needed shard does not reply."""
    groups, name = list_groups(), object_name_of(group)
    layout = layout_in(groups, name)
    remaining, count = _ask_leader(groups, layout.group(0), list(processes))
    for number in sorted({*range(count), *shard_numbers_in(groups, name)} - {0}):
        if remaining:  # rarely true of a live process, because a handle to the object connects to the first shard
            remaining = _ask_leader(groups, layout.group(number), remaining).processes
    return remaining


def _ask_leader(groups: Groups, group: str, processes: list[str]) -> TimeoutReport:
    calls = [call_node(node, "timed_out_processes", processes).future() for node in find_nodes(group, groups).values()]
    for call in as_completed(calls, LEADER_TIMEOUT_SECONDS):
        if call.exception() is None and call.result() is not None:
            return TimeoutReport(*call.result())
    raise ConnectionError(f"{group} has no leader")

"""Read the committed log of a running group or of an archive."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from rayraft.archive.bundles import read_segments
from rayraft.archive.chain import Chain, bisect_records
from rayraft.errors import DamagedArchive, NoQuorum, WrongVersion
from rayraft.raft.types import Entry
from rayraft.ray.admin.actors import result_of
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.events import RESPONSE_TIMEOUT_SECONDS
from rayraft.ray.dispatch import call_node
from rayraft.ray.wire import HISTORY_PROTOCOL


class LogSource(NamedTuple):
    group: str
    first: int  # the first index and the last
    last: int
    clock_offset: float  # the Unix time minus the log time, at the end of the log
    entries_from: Callable[[int], Iterator[Entry]]  # may begin earlier, and skips what has been deleted
    gaps: tuple[tuple[float, float], ...] = ()  # in Unix time


def archived_log(chain: Chain) -> LogSource:
    """Raises an ArchiveError."""
    if (head := chain.head()) is None:
        raise DamagedArchive(f"{chain.url} is missing. Recover it from the store's versioning or a copy")

    def entries_from(index: int) -> Iterator[Entry]:
        _, start = bisect_records(chain, range(head.oldest, head.number + 1), lambda each: each.last_index < index)
        for _, entries in read_segments(chain, start.number, head.number) if start else ():
            yield from entries

    first = chain.header(head.oldest).last_index + 1
    return LogSource(head.group, first, head.last_index, head.clock_offset, entries_from, head.gaps)


def leaders_log(cluster: Cluster) -> LogSource:
    """Raises NoQuorum or WrongVersion."""
    report, status = cluster.leader_report()
    if report.protocol < HISTORY_PROTOCOL:
        raise WrongVersion(
            f"the leader of {cluster.name!r} runs a version of rayraft without `rayraft history`. Upgrade the nodes "
            f"with `rayraft restart {cluster.name}`, or pass the location of the group's archive"
        )

    def ask(operation: str, *arguments: int) -> Any:
        answer = result_of(call_node(cluster.actor(report.node_id), operation, *arguments), RESPONSE_TIMEOUT_SECONDS)
        if isinstance(answer, Exception):
            raise NoQuorum(f"the leader of {cluster.name!r} did not send its log ({answer}). Try again") from answer
        return answer

    def entries_from(index: int) -> Iterator[Entry]:
        while index <= status.commit and (entries := ask("read_log", index, status.commit)):
            yield from entries
            index = entries[-1].index + 1

    return LogSource(cluster.name, status.first_index, status.commit, ask("clock_offset"), entries_from)

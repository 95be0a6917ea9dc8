"""The classes that the sections replicate. They have their own module, so that nodes import no benchmark code."""

from collections import deque
from dataclasses import dataclass
from typing import Any

from rayraft.machine.api.decorators import command, query


class UnmarkedDictionary:
    """What a user would write in place of `KeyValue`. Without decorators, its reads run as commands."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}

    def put(self, key: str, value: bytes) -> None:
        self.values[key] = value

    def put_many(self, items: dict[str, bytes]) -> None:
        self.values.update(items)

    def get(self, key: str) -> bytes | None:
        return self.values.get(key)

    def get_many(self, keys: list[str]) -> dict[str, bytes | None]:
        return {key: self.values.get(key) for key in keys}


class Dictionary(UnmarkedDictionary):
    """The same, with its reads marked as queries."""

    @query
    def get(self, key: str) -> bytes | None:
        return self.values.get(key)

    @query
    def get_many(self, keys: list[str]) -> dict[str, bytes | None]:
        return {key: self.values.get(key) for key in keys}


class ParameterServer:
    """The sum of the arrays pushed to it."""

    def __init__(self) -> None:
        self.total: Any = 0

    @command
    def push(self, update: Any) -> None:
        self.total += update

    @query
    def pull(self) -> Any:
        return self.total


@dataclass
class Job:
    """A small record that consists of objects that the garbage collector tracks."""

    state: str
    errors: list[str]


class JobTable:
    """An ordinary class with many small records."""

    def __init__(self) -> None:
        self.jobs: dict[str, Job] = {}
        self.heartbeats = 0

    @command
    def submit(self, paths: list[str]) -> None:
        self.jobs.update((path, Job("pending", [])) for path in paths)

    @command
    def heartbeat(self) -> None:
        self.heartbeats += 1

    @query
    def counts(self) -> tuple[int, int]:
        return len(self.jobs), self.heartbeats


class Buffer:
    """A queue whose consumers wait."""

    def __init__(self) -> None:
        self.items: deque[int] = deque()

    @command
    def put(self, item: int) -> None:
        self.items.append(item)

    @command
    def put_all(self, items: list[int]) -> None:
        self.items.extend(items)

    @command(when=lambda self: self.items)
    def get(self) -> int:
        return self.items.popleft()

    @query
    def size(self) -> int:
        return len(self.items)


class Board:
    """A table of small records, of which each write changes one."""

    def __init__(self, size: int) -> None:
        self.jobs: dict[str, Any] = {
            f"job-{number}": {"tries": 0, "owner": f"worker-{number}"} for number in range(size)
        }

    @command
    def retry(self) -> None:
        self.jobs["job-0"]["tries"] += 1

    @query
    def tries(self) -> int:
        return int(self.jobs["job-0"]["tries"])


class AsyncBoard(Board):
    @command
    async def retry(self) -> None:  # type: ignore[override]
        self.jobs["job-0"]["tries"] += 1

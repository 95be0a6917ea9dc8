"""A group with an archive, and fixtures that start it."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.urls import open_bucket

Start = Callable[..., Any]


class Jobs:
    def __init__(self, first: int = 0) -> None:
        self.done = [first]

    @rayraft.command
    def finish(self, job: Any) -> int:
        self.done.append(job)
        return rayraft.new_token()

    @rayraft.query
    def finished(self) -> list[Any]:
        return self.done


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    return tmp_path / "archive"


@pytest.fixture
def start(start_group: Start, archive: Path) -> Start:
    def start(cls: type = Jobs, **options: Any) -> Any:
        return start_group(cls, "jobs", **{"archive": archive, "nodes": 1, **options})

    return start


def chain_of(archive: Path) -> Chain:
    return Chain(open_bucket(str(archive)))

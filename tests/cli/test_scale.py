"""`rayraft scale` resizes every shard of an object."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from rayraft import cli
from rayraft.raft.types import Configuration
from tests.cli.support import invoke
from tests.cli.support import no_ray as no_ray


@pytest.mark.usefixtures("no_ray")
def test_shard_that_joins_meanwhile_is_scaled_too(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass
    class Shard:
        _display_name: str

        def scale(self, nodes: int, **options: Any) -> Configuration:
            shards[1:] = [Shard("kv#1")]
            return Configuration(voters=tuple(range(1, nodes + 1)))

    shards = [Shard("kv#0")]
    monkeypatch.setattr(cli.operations, "find_groups", lambda name: [*shards])
    assert invoke("scale", "kv", "3").stdout.splitlines() == [f"kv#{each} has 3 voters: 1, 2, 3" for each in (0, 1)]

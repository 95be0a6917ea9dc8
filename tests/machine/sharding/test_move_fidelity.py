"""A row that moves to another shard keeps everything that a snapshot preserves."""

from typing import Any

import numpy as np
import pytest

import rayraft
from tests.machine.shards import Shards

MISSING = object()
RETIRED = "<retired model>"
KEY = "ads"  # in the second of two shards


@rayraft.by_key("models")
class Models:
    def __init__(self) -> None:
        self.models: dict[str, Any] = {}

    @rayraft.command(key="name")
    def create(self, name: str) -> None:
        weights, labels = np.zeros(4), {"cat": 0}
        self.models[name] = weights, weights[2:], labels, labels.keys(), MISSING, RETIRED, self, self.create

    @rayraft.command(key="name")
    def probe(self, name: str) -> dict[str, bool]:
        weights, layer, labels, names, sentinel, text, owner, method = self.models[name]
        layer += 1
        labels[str(len(labels))] = 0
        return {
            "array view": bool(weights[2] == layer[0]),
            "dict view": len(names) == len(labels),
            "sentinel": sentinel is MISSING,
            "string": text is RETIRED,
            "owner": owner is self,
            "method": method.__self__ is self,
        }


@pytest.mark.parametrize("link", ["array view", "dict view", "sentinel", "string", "owner", "method"])
def test_a_moved_row_keeps_its_views_and_identities(link: str) -> None:
    shards = Shards(Models)
    shards.call("create", KEY)
    for count in (2, 1):
        shards.reshard(count)
        assert shards.owner(KEY) is shards.machines[count - 1]
        assert shards.call("probe", KEY)[link]

"""How the bytecode of a method is classified as reading or writing an attribute."""

from __future__ import annotations

from typing import Any

import pytest

from rayraft.machine.sharding.attributes.access import Access, AttributeUse


class Stats:
    def __init__(self) -> None:
        self.calls = 0

    def record(self) -> None:
        self.calls += 1


CASES = [
    ("self.other = key", 1, Access.NONE),
    ("return self.x + 1", 1, Access.READ),
    ("self.other[key] = self.x[key] * 2", {"a": 1}, Access.READ),
    ("return self.x.get(key, 0)", {"a": 1}, Access.READ),
    ("return key in self.x", {"a"}, Access.READ),
    ("return self.x.calls", Stats(), Access.READ),
    ("self.x = key", 1, Access.WRITE),
    ("self.x += key.x", 1, Access.WRITE),
    ("self.x[key] += 1", {}, Access.WRITE),
    ("self.x[key.lower()].append(1)", {}, Access.WRITE),
    ("del self.x[key]", {}, Access.WRITE),
    ("self.x.record()", Stats(), Access.WRITE),
    ("self.x.calls += 1", Stats(), Access.WRITE),
    ("self.helper()", 1, Access.WRITE),
    ("alias = self.x; alias[key] = 1", {}, Access.MAY_WRITE),
    ("self.x.get(key).append(1)", {"a": []}, Access.MAY_WRITE),
    ("heapq.heappush(self.x, key)", [], Access.MAY_WRITE),
    ("setattr(self, key, 1)", 1, Access.MAY_WRITE),
    ("library.count(self)", 1, Access.MAY_WRITE),
    ("key.x = self.x", 1, Access.MAY_WRITE),
    ("key.x += self.x", 1, Access.MAY_WRITE),
]


@pytest.mark.parametrize(("body", "value", "expected"), CASES)
def test_access(body: str, value: Any, expected: Access) -> None:
    namespace: dict[str, Any] = {}
    exec(f"class Example:\n  def method(self, key): {body}\n  def helper(self): self.x = 0", namespace)
    assert AttributeUse(namespace["Example"], ["method"]).access("x", value) == expected

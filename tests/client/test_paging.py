"""Range scans, and the iterator that pages."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.machine.formats import keyvalue_1
from tests.coordination.support import solo
from tests.sharding.support import spread

ITEMS = [(key, key.upper()) for key in ("", "a", "a/1", "a/2", "a/3", "b", "b/1", "c")]
BOUNDS = [("", None), ("a/1", "b"), ("a/15", "a/3"), ("b", None), ("c", "a"), ("z", None), ("", "")]


@pytest.fixture(params=["current", "first", "disk", "sharded"])
def kv(request: pytest.FixtureRequest) -> Iterator[Any]:
    if request.param == "sharded":
        with spread(1, 3, rayraft.KeyValue) as groups, groups.handle() as handle:
            handle.options(chunked=True).put_many(dict(ITEMS))
            yield handle
        return
    classes = {"current": rayraft.KeyValue, "first": keyvalue_1.KeyValue, "disk": rayraft.DiskKeyValue}
    with solo(classes[request.param]) as group, group.connect() as one:
        one.put_many(dict(ITEMS))
        yield one


def between(start: str, end: str | None, prefix: str = "") -> list[tuple[str, str]]:
    return [item for item in ITEMS if item[0].startswith(prefix) and start <= item[0] < ("~" if end is None else end)]


def test_paging_iterator_returns_the_items_of_a_key_range_in_order(kv: Any) -> None:
    for prefix, page_size in [("", 1), ("", 4), ("a/", 2), ("b", 1000)]:
        for start, end in BOUNDS:
            found = rayraft.iterate(kv, prefix, start=start, end=end, page_size=page_size)
            assert list(found) == between(start, end, prefix)


def test_paging_iterator_can_be_used_in_an_async_for_loop(kv: Any) -> None:
    async def collect() -> list[Any]:
        return [item async for item in rayraft.iterate(kv, page_size=3)]

    assert asyncio.run(collect()) == ITEMS


def test_iterator_fetches_pages_lazily(kv: Any) -> None:
    items = rayraft.iterate(kv, "a/", page_size=1)
    assert next(items) == ("a/1", "A/1")
    kv.delete("a/1")
    kv.put("a/2", "new")
    assert list(items) == [("a/2", "new"), ("a/3", "A/3")]


@pytest.mark.parametrize("kv", ["current", "sharded"], indirect=True)
def test_a_range_scan_is_half_open(kv: Any) -> None:
    for start, end in BOUNDS:
        assert kv.scan_range(start, end) == between(start, end)
        assert kv.scan_range(start, end, 2, reverse=True) == between(start, end)[::-1][:2]
    with pytest.raises(ValueError, match="negative"):
        kv.scan_range(limit=-1)
    with pytest.raises(TypeError, match="must be a string"):
        kv.scan_range(1)


@pytest.mark.parametrize("kv", ["current"], indirect=True)
def test_paging_iterator_rejects_invalid_arguments_when_it_is_created(kv: Any) -> None:
    wrong: dict[str, Any] = {"kv": "name", "prefix": b"a", "start": None, "end": 1, "page_size": 0}
    for name, value in wrong.items():
        with pytest.raises(rayraft.BadCall, match=f"not {value!r}"):
            rayraft.iterate(**{"kv": kv, name: value})

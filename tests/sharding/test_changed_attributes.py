"""A reshard is refused unless the hooks name each changed attribute, and the code that its error prints works."""

import re
from typing import Any

import pytest

from rayraft import BadCall
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING
from tests.sharding.test_attributes import KEYS, Object, under_old_rules

SOURCE = """
import collections, decimal, os, threading, rayraft

class Tally:
    def __init__(self, counts):
        self.counts = counts

    def hit(self, key):
        self.counts[key] = self.counts.get(key, 0) + 1
        return self.counts[key]

HANDLERS = [lambda shop: setattr(shop, "x", shop.x + 1)]

@rayraft.by_key("rows")
class Shop:
    def __init__(self):
        self.rows, self.lock, self.limits = dict(), threading.Lock(), [[1]]
        self.fee = 0
        {}

    @rayraft.command(key="key")
    def order(self, key):
        self.rows[key] = self.fee
        {}
        return self.rows[key]

    @rayraft.command(merge=list)
    def set_fee(self, fee):
        self.fee = fee
"""
# The constructor's statement, the command's, and how many orders an attribute's value stands for.
COUNTERS: dict[str, Any] = {
    "number": ("self.x = 0", "self.x += 1", int),
    "through a table": ("self.x = 0", "HANDLERS[0](self)", int),
    "decimal": ("self.x = decimal.Decimal(0)", "self.x += 1", int),
    "created by a command": ("", "self.x = getattr(self, 'x', 0) + 1", int),
    "list": ("self.x = []", "self.x.append(key)", len),
    "deque": ("self.x = collections.deque(maxlen=99)", "self.x.append(key)", len),
    "dict": ("self.x = {'all': 0}", "self.x['all'] += 1", lambda x: x["all"]),
    "Counter": ("self.x = collections.Counter()", "self.x['all'] += 1", lambda x: x["all"]),
    "defaultdict": ("self.x = collections.defaultdict(list)", "self.x[1].append(key)", lambda x: len(x[1])),
    "DiskDict": ("self.x = rayraft.DiskDict()", "self.x[1] = self.x.get(1, 0) + 1", lambda x: x[1]),
}


def shop(init: str, order: str, added: str = "") -> Any:
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(SOURCE.format(init, order) + added, namespace)
    return namespace["Shop"]


def refusal(shards: Object, count: int) -> str:
    version = shards.table.version
    with pytest.raises(BadCall) as raised:
        shards.reshard(count)
    assert shards.table.version == version
    return str(raised.value)


def code_in(message: str) -> str:
    return "\n".join(line for line in message.splitlines() if line.startswith("    "))


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("kind", COUNTERS)
def test_printed_hooks_keep_a_counter_and_a_setting(kind: str, before: int, after: int) -> None:
    init, order, count = COUNTERS[kind]
    shards = Object(shop(init, order), before)
    for number in range(before):
        shards.tell(number, "set_fee", 3)
    with under_old_rules():
        shards.order_all()
    message = refusal(shards, after)
    assert "with Shop.fee, Shop.x:" in message
    shards.upgrade(shop(init, order, code_in(message)))
    shards.reshard(after)
    assert shards.order_all() == {3}
    shards.reshard(1)
    assert count(shards.values("x")[0]) == 2 * len(KEYS)


def test_entries_per_key_move_once_the_printed_declaration_lists_them() -> None:
    parts = "self.x = collections.Counter()", "self.x[key] += 1; return self.x[key]"
    shards = Object(shop(*parts))
    shards.order_all()
    [declaration] = re.findall(r"^@(.*)$", refusal(shards, 2), re.MULTILINE)
    shards.upgrade(shop(*parts, f"Shop = {declaration}(Shop)"))
    shards.reshard(2)
    assert shards.order_all() == {2}


@pytest.mark.parametrize("upgrades", range(3))
def test_unchanged_attributes_need_no_hook(upgrades: int) -> None:
    cls = shop("self.x = Tally(self.rows)", "with self.lock: self.x.hit(key)")
    shards = Object(cls)
    shards.upgrade(*[cls] * upgrades)
    for count in (3, 1):
        assert shards.order_all() == {1}
        shards.reshard(count)


def test_change_by_an_earlier_class_counts() -> None:
    shards = Object(shop("self.x = 0", "self.x += 1"))
    shards.order_all()
    shards.upgrade(shop("self.x = 0", ""), shop("self.x = 0", "pass"))
    assert "with Shop.x:" in refusal(shards, 2)


def test_change_on_any_shard_counts() -> None:
    shards = Object(shop("self.x = 0", "self.x += 1"), 2)
    with under_old_rules():
        shards.call("order", next(key for key in KEYS if shards.owner(key) is shards.machines[1]))
    assert "with Shop.x:" in refusal(shards, 3)


def test_random_value_is_copied_once_the_hook_names_it() -> None:
    parts = "self.x = os.urandom(8)", "return self.x"
    shards = Object(shop(*parts))
    salts = shards.order_all()
    shards.upgrade(shop(*parts, code_in(refusal(shards, 2))))
    shards.reshard(2)
    assert shards.order_all() == salts


def test_merge_hook_names_only_the_attributes_that_it_uses() -> None:
    parts = "self.x = self.y = 0", "self.x += 1; self.y += 2"
    hook = "    def __rayraft_merge__(self, other):\n        self.x += other.x\n"
    shards = Object(shop(*parts, hook), 2)
    with under_old_rules():
        shards.order_all()
    assert "with Shop.x, Shop.y:" in refusal(shards, 3)
    assert "with Shop.y:" in refusal(shards, 1)
    shards.upgrade(shop(*parts, hook + "        self.y += other.y"))
    shards.reshard(1)
    assert (shards.values("x"), shards.values("y")) == ([12], [24])


def test_attribute_that_first_changes_between_two_moves_stops_the_reshard() -> None:
    parts = "self.x = {}", "self.x[key] = self.x.get(key, 0) + 1; return self.x[key]"
    shards = Object(shop(*parts))
    steps = shards.steps(2, first_slots=8)
    moves = (step for step in steps if step.method == BEGIN_SENDING)
    next(moves)
    next(moves)
    with under_old_rules():
        assert shards.order_all() == {1}
    with pytest.raises(BadCall, match=r"with Shop\.x:"):
        list(steps)
    with under_old_rules():
        assert shards.order_all() == {2}
    shards.upgrade(shop(*parts, "Shop = rayraft.by_key('rows', 'x')(Shop)"))
    shards.reshard(2)
    assert shards.order_all() == {3}


def test_changed_class_attribute_counts() -> None:
    shards = Object(shop("", "Shop.x.append(key)", "    x = []"))
    shards.order_all()
    assert "with Shop.x:" in refusal(shards, 2)


@pytest.mark.parametrize(
    "init", ["rows = self.rows; self.put = lambda key, n: rows.update({key: n})", "self.put = self.rows.__setitem__"]
)
def test_callable_in_a_new_shard_writes_the_rows_of_that_shard(init: str) -> None:
    hook = "    def __rayraft_split__(self): return {'put': self.put, 'fee': self.fee}"
    shards = Object(shop(init, "self.put(key, self.fee + 1)", hook))
    shards.tell(0, "set_fee", 7)
    shards.reshard(2)
    assert shards.order_all() == {8}


def test_index_that_a_positional_state_omits_needs_no_hook() -> None:
    hooks = """
    def __getstate__(self):
        return [self.rows, self.fee]

    def __setstate__(self, state):
        self.rows, self.fee = state
        self.x = [*self.rows.values()]
"""
    shards = Object(shop("self.x = []", "self.x.append(self.rows.setdefault((key, 1), []))", hooks))
    shards.order_all()
    shards.reshard(2)
    assert [*map(len, shards.values("x"))] == [*map(len, shards.values("rows"))]

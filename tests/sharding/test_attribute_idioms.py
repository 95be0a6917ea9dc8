"""Common uses of an attribute outside `by_key` either survive a reshard or are refused by name."""

from __future__ import annotations

from typing import Any

import pytest

from rayraft import BadCall
from tests.sharding.test_attributes import KEYS, Object

SOURCE = """
import collections, decimal, functools, heapq, logging, rayraft

class Tally:
    def __init__(self, counts):
        self.counts = counts

    def size(self):
        return len(self.counts)

    def hit(self, key):
        self.counts[key] = self.counts.get(key, 0) + 1
        return self.counts[key]

class Limiter(Tally):
    def check(self, key):
        if self.hit(key) > 9:
            raise ValueError

    def stamp(self, rows, key):
        rows[key] = self.hit("all")

    def announce(self, key):
        rayraft.emit(key, self.hit("all"))

    def open(self, key):
        self.counts[key] = 0

    def bump(self, key):
        self.counts[key] += 1

    def close(self, key):
        del self.counts[key]

    def trace(self, key):
        logging.debug("saw %s", key)
        self.hit(key)

class Policy:
    def check(self, count):
        check_count(count)

class Checked:
    def __init__(self, count):
        check_count(count)

POLICY = Policy()

class Gate(Tally):
    def __call__(self, key):
        assert self.hit(key) < 9

class Seen(set):
    def once(self, key):
        if key in self:
            raise ValueError
        self.add(key)

class Box:
    def __init__(self, inner):
        self.inner = inner

    def forward(self, key):
        self.inner.check(key)

class Writer:
    def __init__(self, rows):
        self.rows, self.number = rows, 0

    def write(self, key):
        self.number += 1
        self.rows[key] = self.number

class Wallet:
    def __init__(self, left):
        self.left = left

    def spend(self):
        self.left -= 1

    @staticmethod
    def verify(count):
        check_count(count)

def check_count(count):
    if count > 99:
        raise ValueError

cached_check, partial_check = functools.cache(check_count), functools.partial(check_count)

def copy_to(number, rows, key):
    rows[key] = number

def count(counts, key):
    counts[key] = counts.get(key, 0) + 1

def number(shop, key):
    shop.rows[key] = shop.x

def note(shop):
    logging.debug("%s", len(shop.rows))

@rayraft.by_key("rows")
class Shop:
    def __init__(self):
        self.rows = dict()
        self.x = {}

    @rayraft.command(key="key")
    def order(self, key):
        self.rows.setdefault(key, 0)
        {}
        return self.rows[key]

    @rayraft.command(merge=list)
    def configure(self, value):
        {}

    def save(self, key, value):
        self.rows[key] = value

    def open(self, key):
        self.x[key] = 0
"""
DEPENDENCIES = {
    "returned sequence": ("0", "self.x += 1; return self.x"),
    "stored sequence": ("0", "self.x += 1; order = (key, self.x); self.rows[key] = order"),
    "sequence in a row key": ("0", "self.x += 1; self.rows[key, self.x] = 1"),
    "sequence passed on": ("0", "self.x += 1; self.save(key, self.x)"),
    "sequence in an aliased row": ("0", "self.x += 1; row = self.rows.setdefault((key, 0), []); row.append(self.x)"),
    "forgotten dict": ("{}", "self.x[key] = self.x.get(key, 0) + 1; return self.x[key]"),
    "deduplication": ("set()", "if key in self.x: return\nself.x.add(key)"),
    "deduplication in a loop": (
        "set()",
        "for each in [key]:\n if each in self.x: continue\n self.x.add(each); self.rows[each] += 1",
    ),
    "limit": ("0", "if self.x > 99: raise ValueError\nself.x += 1"),
    "index with removal": ("collections.defaultdict(set)", "self.x['new'].discard(key); self.x['paid'].add(key)"),
    "helper": ("Tally({})", "return self.x.hit(key)"),
    "helper that raises": ("Limiter({})", "self.x.check(key)"),
    "aliased helper": ("Limiter({})", "limiter = self.x; limiter.check(key)"),
    "nested helper": ("[Box(Limiter({}))]", "self.x[0].forward(key)"),
    "callable helper": ("Gate({})", "self.x(key)"),
    "container subclass": ("Seen()", "self.x.once(key)"),
    "helper that changes an argument": ("Limiter({})", "self.x.stamp(self.rows, key)"),
    "helper that emits": ("Limiter({})", "self.x.announce(key)"),
    "helper that holds the rows": ("Writer(self.rows)", "self.x.write(key)"),
    "helper with required entries": ("Limiter({})", "self.x.open(key); self.x.bump(key)"),
    "required entries": ("{}", "self.open(key); self.x[key] += 1"),
    "function that raises": ("0", "self.x += 1; check_count(self.x)"),
    "static method that raises": ("0", "self.x += 1; Wallet.verify(self.x)"),
    "function that changes an argument": ("0", "self.x += 1; copy_to(self.x, self.rows, key)"),
    "function that gets the object": ("0", "self.x += 1; number(self, key)"),
    "another attribute that raises": ("0; self.policy = Policy()", "self.x += 1; self.policy.check(self.x)"),
    "global that raises": ("0", "self.x += 1; POLICY.check(self.x)"),
    "constructor that raises": ("0", "self.x += 1; Checked(self.x)"),
    "cached function": ("0", "self.x += 1; cached_check(self.x)"),
    "partial function": ("0", "self.x += 1; partial_check(self.x)"),
    "helper that removes entries": ("Limiter({})", "self.x.open(key); self.x.close(key); self.x.open(key)"),
    "table of functions": ("0; self.checks = [check_count]", "self.x += 1; self.checks[0](self.x)"),
    "function in a variable": ("0", "self.x += 1\nfor check in [check_count]: check(self.x)"),
    "decimal balance": ("decimal.Decimal(1000)", "self.x -= 1"),
    "emitted sequence": ("0", "self.x += 1; rayraft.emit('orders', self.x)"),
    "getattr": ("0", "self.x += 1; return getattr(self, 'x')"),
    "computed name": ("0", "self.x += 1; name = 'x'; return vars(self)[name]"),
    "opening balance": ("1000", "self.x -= 1"),
    "opening balance in a dict": ("{'credits': 1000}", "self.x['credits'] -= 1"),
    "opening balance in a helper": ("Wallet(1000)", "self.x.spend()"),
}
STATISTICS = {
    "sum of rows": ("0", "self.x += self.rows[key] + 1"),
    "maximum": ("0", "if len(key) > self.x: self.x = len(key)"),
    "histogram": ("{}", "if 1 in self.x: self.x[1] += 1\nelse: self.x[1] = 1"),
    "bounded log": ("[]", "self.x.append(key)\nif len(self.x) > 3: self.x.pop(0)"),
    "append-only index": ("{}", "keys = self.x.setdefault(len(key), []); keys.append(key)"),
    "heap": ("[]", "heapq.heappush(self.x, key)"),
    "helper": ("Tally({})", "self.x.hit('all')"),
    "helper whose other methods raise": ("Limiter({})", "self.x.hit(key)"),
    "helper that logs": ("Limiter({})", "self.x.trace(key)"),
    "Counter": ("collections.Counter()", "self.x.update([key]); self.x[key] += 1"),
    "guarded entries": ("{}", "self.x.setdefault(key, 0); self.x[key] += 1"),
    "function that counts": ("{}", "count(self.x, key)"),
    "logged count": ("0", "self.x += 1; logging.debug('%d', self.x)"),
    "next to a function that raises": ("0", "check_count(len(key)); self.x += 1"),
    "next to a function that gets the object": ("0", "note(self); self.x += 1"),
}


def shop(initial: str, order: str, configure: str = "pass") -> Any:
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(SOURCE.format(initial, order.replace("\n", "\n        "), configure), namespace)
    return namespace["Shop"]


def used(*parts: str) -> Object:
    shards = Object(shop(*parts))
    shards.order_all()
    shards.tell(0, "configure", 7)
    return shards


@pytest.mark.parametrize("idiom", DEPENDENCIES)
def test_state_that_keys_depend_on_does_not_restart(idiom: str) -> None:
    shards = used(*DEPENDENCIES[idiom])
    with pytest.raises(BadCall, match=r"Shop\.x.*__rayraft_split__.*by_key"):
        shards.reshard(2)
    assert shards.table.version == 0


def test_entries_that_would_stay_behind_are_found_on_any_shard() -> None:
    shards = Object(shop(*DEPENDENCIES["forgotten dict"]), 2)
    shards.call("order", next(key for key in KEYS if shards.owner(key) is shards.machines[1]))
    with pytest.raises(BadCall, match=r"Shop\.x"):
        shards.reshard(3)


@pytest.mark.parametrize("idiom", STATISTICS)
def test_statistics_restart_without_a_hook(idiom: str) -> None:
    shards = used(*STATISTICS[idiom])
    shards.reshard(2)
    assert [bool(getattr(each, "counts", each)) for each in shards.values("x")] == [True, False]


def test_helper_that_refers_to_the_rows_needs_no_hook() -> None:
    shards = used("Tally(self.rows)", "return self.x.hit(key)")
    for orders, count in enumerate((2, 1), 2):
        shards.reshard(count)
        assert shards.order_all() == {orders}


def test_counter_written_through_an_alias_is_not_duplicated() -> None:
    shards = used("{}; self.tally = Tally(self.x)", "self.tally.hit('all')")
    shards.reshard(2)
    shards.order_all()
    assert sum(each["all"] for each in shards.values("x")) == 24
    assert shards.values("x")[1] is shards.values("tally")[1].counts


def test_count_of_rows_in_a_reassigned_parameter_is_not_a_setting() -> None:
    shards = used("0", "pass", "value = min(value, len(self.rows)); self.x = value")
    shards.reshard(2)
    assert shards.values("x") == [7, 0]


def test_mutable_setting_that_is_only_an_operand_is_copied() -> None:
    shards = used("[]", "return sum(2 * self.x)", "self.x = [value]")
    shards.reshard(2)
    assert shards.order_all() == {14}


def test_setting_in_a_helper_with_read_only_methods_needs_no_hook() -> None:
    shards = used("Tally({})", "return self.x.size()", "self.x.hit(value)")
    for count in (2, 1):
        shards.reshard(count)
        assert shards.order_all() == {1}


def test_setting_that_deepcopy_would_change_is_copied_whole() -> None:
    shards = used("None", "pass", "self.x = collections.Counter('aab'); self.x.label = 'letters'")
    shards.reshard(2)
    assert [each.label for each in shards.values("x")] == ["letters"] * 2

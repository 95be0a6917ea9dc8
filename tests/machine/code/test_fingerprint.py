"""An edit of a class changes the hash of its code. Where the class comes from does not."""

import functools
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import cloudpickle
import pytest

from rayraft.machine.code.classes import load_class, pack_class
from rayraft.machine.code.fingerprint import code_digest, edited_parts, fingerprint_class
from rayraft.machine.code.modules import Source
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.pickling.by_value import dumps_without_source

SOURCE = """
class Purse:
    limit = 10

    def __init__(self):
        self.total = 0

    def add(self, amount=1):
        "Add an amount."
        if self.kind(amount) in {"one", "two", "few"}:
            self.total += amount
        return sorted((lambda: [self.total, amount])())

    def kind(self, amount):
        return "few"

    @property
    def rich(self):
        return self.total > 9

    @staticmethod
    def help():
        return "help"

    @decorate
    def take(self):
        self.total -= 1
"""


def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any) -> Any:
        return function(*args)

    return wrapper


def made(source: str) -> type:
    namespace: dict[str, Any] = {"decorate": decorate, "__name__": "purses"}
    exec(source, namespace)
    cls: type = namespace["Purse"]
    return cls


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("+= amount", "+= 10 * amount"),
        ("+= amount", "+= self.limit"),
        ("self.total = 0", "self.total = 1"),
        ("self.total = 0", "self.amount = 0"),
        ("amount=1", "amount=2"),
        ("limit = 10", "limit = 11"),
        ('return "few"', 'return "many"'),
        ("> 9", "> 8"),
        ('return "help"', 'return "helped"'),
        ("-= 1", "-= 2"),
        ("[self.total, amount]", "[amount, self.total]"),
        ('"two", ', ""),
    ],
)
def test_editing_a_class_changes_its_code_digest(before: str, after: str) -> None:
    assert before in SOURCE
    assert code_digest(made(SOURCE)) != code_digest(made(SOURCE.replace(before, after, 1)))


def test_base_class_edit_changes_the_digest_only_within_the_same_package() -> None:
    one, other = made(SOURCE), made(SOURCE.replace("-= 1", "-= 2"))
    for package, shows in (("purses", True), ("purses.more", True), ("wallets", False)):
        digests = {code_digest(type("Mine", (base,), {"__module__": package})) for base in (one, other)}
        assert (len(digests) > 1) is shows


def test_code_digest_ignores_changes_to_rayraft_itself() -> None:
    before, after = (type("Store", (KeyValue,), {"__module__": "rayraft.more", "step": step}) for step in (1, 2))
    assert code_digest(before) == code_digest(after)


@pytest.mark.parametrize(("before", "after"), [("\n", "\n\n# why\n"), ("an amount", "some coins")])
def test_code_digest_ignores_comments_blank_lines_and_docstrings(before: str, after: str) -> None:
    assert code_digest(made(SOURCE)) == code_digest(made(SOURCE.replace(before, after)))


def test_code_digest_is_unchanged_by_pickling_the_class() -> None:
    cls = made(SOURCE)
    known = code_digest(cls)
    assert known
    assert code_digest(cloudpickle.loads(dumps_without_source(cls))) == known
    assert code_digest(load_class(pack_class(cls)).cls) == known


@pytest.mark.long
def test_code_digest_is_the_same_in_every_process() -> None:
    script = "from tests.machine.code.test_fingerprint import *; print(code_digest(made(SOURCE)))"
    found = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert found == {f"{code_digest(made(SOURCE))}\n"}


def test_code_digest_is_empty_for_a_class_that_cannot_be_inspected() -> None:
    class Odd:
        def __reduce_ex__(self, protocol: Any) -> Any:
            raise ValueError

    class Purse:
        def add(self, amount: Any = Odd()) -> None: ...  # noqa: B008

    assert code_digest(Purse) == ""


PARTS = """
import functools
calls = 0
def count(function):
    def counted(*args):
        global calls
        calls += 1
        return step(function(*args))
    return counted
def step(number):
    return number + 1
@functools.lru_cache
def fibonacci(number):
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)
def even(number):
    return number == 0 or odd(number - 1)
def odd(number):
    return number != 0 and even(number - 1)
class Sums:
    cache = {}
    @count
    def add(self, number):
        self.cache[number] = even(number)
        return fibonacci(number)
    @functools.cached_property
    def half(self):
        return 0.5
"""


def parts(text: str, name: str = "sums", command: str = "") -> dict[str, Any]:
    scope: dict[str, Any] = {"__name__": name}
    exec(text + command, scope)
    scope["Sums"]().add(3)
    return fingerprint_class(scope["Sums"], [name], {name: Source(text, f"{name}.py", package=False)}).parts


@pytest.mark.parametrize(
    ("before", "after", "named"),
    [
        ("number + 1", "number + 2", ["Sums.add", "step"]),
        ("number < 2", "number < 3", ["fibonacci"]),
        ("number == 0", "number == 1", ["even"]),
        ("calls += 1", "calls += 2", ["Sums.add"]),
        ("calls = 0", "calls = 5", ["calls"]),
        ("cache = {}", "cache = dict(a=1)", ["Sums.cache"]),
        ("return 0.5", "return 0.25", ["Sums.half"]),
    ],
)
def test_fingerprint_detects_edits_to_helpers_and_globals_the_class_uses(
    before: str, after: str, named: list[str]
) -> None:
    assert before in PARTS
    found = edited_parts(parts(PARTS), parts(PARTS.replace(before, after, 1)))
    assert set(found) <= set(named)
    assert found


def test_fingerprint_ignores_the_module_name() -> None:
    assert edited_parts(parts(PARTS), parts(PARTS, "__main__")) == []


NESTED = """
class Sums:
    class Inner:
        kinds = {}
        def step(self):
            return 1
    def add(self, number):
        return self.Inner().step()
"""


@pytest.mark.parametrize("text", [PARTS, NESTED])
def test_pickled_class_has_the_same_fingerprint_as_the_original(text: str) -> None:
    """For a class of a script, only one side may have the source."""
    scope: dict[str, Any] = {"__name__": "__main__"}
    exec(text, scope)
    sent, source = cloudpickle.loads(dumps_without_source(scope["Sums"])), Source(text, "main.py", package=False)
    for sources in ({}, {"__main__": source}):
        assert (
            edited_parts(fingerprint_class(sent, [], {}).parts, fingerprint_class(scope["Sums"], [], sources).parts)
            == []
        )


def test_fingerprint_covers_a_module_imported_inside_a_function_with_hundreds_of_names() -> None:
    names = "; ".join(f"self.field_{number} = {number}" for number in range(300))
    scope: dict[str, Any] = {"__name__": "sums"}
    exec(f"class Sums:\n    def add(self):\n        {names}\n        from rates import rate", scope)
    old, new = (
        fingerprint_class(scope["Sums"], [], {"rates": Source(f"rate = {rate}", "", False)}).parts for rate in (1, 2)
    )
    assert edited_parts(old, new) == ["rates"]


HELD = """
class Policy:
    def fee(self):
        return 1

class Rounder:
    def __call__(self):
        return 2

class Tier:
    def rate(self):
        return 3

def refund():
    return 4

POLICY, ROUND, SEEN = Policy(), Rounder(), []
HANDLERS = {"refund": refund, "void": lambda: 5}

class Sums:
    tiers = [Tier()]

    def add(self, number):
        return POLICY, ROUND, HANDLERS, SEEN
"""


@pytest.mark.parametrize(
    ("before", "after", "part"),
    [
        ("return 1", "return 0", "Policy.fee"),
        ("class Policy:", "class Policy:\n    def __eq__(self, other): ...", "Policy.__eq__"),
        ("return 2", "return 0", "Rounder.__call__"),
        ("return 3", "return 0", "Tier.rate"),
        ("return 4", "return 0", "refund"),
        ("lambda: 5", "lambda: 0", "HANDLERS[1]"),
    ],
)
def test_edit_of_code_that_a_value_holds_is_found(before: str, after: str, part: str) -> None:
    assert edited_parts(parts(HELD), parts(HELD.replace(before, after))) == [part]


def test_code_that_a_command_has_put_into_a_value_is_no_edit() -> None:
    assert edited_parts(parts(HELD, command="class Entry: ...\nSEEN.append(Entry())"), parts(HELD)) == []
    assert edited_parts(parts(HELD), parts(HELD, "__main__")) == []


def test_cell_with_counters_and_generators_is_unedited_when_it_runs_again() -> None:
    cell = """
import itertools, random
rng, LIMIT = random.Random(), 1

class Item:
    count, ids = 0, itertools.count()

    def __init__(self):
        Item.count += 1
        self.id = next(self.ids)

class Sums:
    def add(self, number):
        return Item(), rng.random(), LIMIT
"""

    def run_cell(text: str) -> dict[str, Any]:
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(text, scope)
        return fingerprint_class(scope["Sums"], [], {}).parts

    assert edited_parts(run_cell(cell), run_cell(cell + "Item()")) == []
    assert edited_parts(run_cell(cell), run_cell(cell + "rng, LIMIT = None, 2")) == ["LIMIT", "rng"]

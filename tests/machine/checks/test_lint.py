"""Commands that are not deterministic are found in the source of a class, and good ones are left in peace."""

from __future__ import annotations

import asyncio
import datetime as dates
import logging
import os
import random
import re
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import date, datetime
from functools import cached_property
from pathlib import Path
from time import time as clock
from typing import Any
from uuid import uuid4 as new

import pytest

import rayraft
from rayraft.machine.checks.lint import MAX_FINDINGS, determinism_warning, warn_of_ray_work_and_sleeps
from rayraft.ray.admin import notices
from rayraft.ray.startup import start

log = logging.getLogger(__name__)
watch = time.monotonic
shared = random.Random(7)


def number() -> str:
    return f"a-{new()}"


def label() -> str:
    return number().upper()


@dataclass
class Order:
    text: str
    number: str = field(default_factory=lambda: str(uuid.uuid4()))

    def touch(self) -> None:
        self.changed = datetime.now()


@dataclass
class Stamped:
    at: float = field(default_factory=time.time)


class Base:
    def __init__(self) -> None:
        self.found: Any = None
        self.names: set[str] = set()
        self.rows: dict[str, Any] = {}
        self.order: list[Any] = []


class Reads(Base):
    @rayraft.command
    def by_module(self) -> None:
        self.found = time.time()

    @rayraft.command
    def by_name(self) -> None:
        self.found = clock()

    @rayraft.command
    def by_alias(self) -> None:
        self.found = watch()

    @rayraft.command
    def by_class(self) -> None:
        self.found = dates.datetime.now(dates.timezone.utc), date.today()

    @rayraft.command
    def imported_here(self) -> None:
        from secrets import token_hex

        self.found = token_hex()

    @rayraft.command
    def by_helpers(self) -> None:
        self.found = label()

    @rayraft.command
    def by_method(self) -> None:
        self._draw()

    def _draw(self) -> None:
        self.found = random.choice(self.order)

    @rayraft.command
    def by_shared_generator(self) -> None:
        self.found = shared.random()

    @rayraft.command
    def by_new_generator(self) -> None:
        self.found = random.Random().random()

    @rayraft.command
    def by_parts(self, text: str) -> None:
        self.order.append(Order(text))

    @rayraft.command
    def by_default(self) -> None:
        self.order.append(Stamped())

    @rayraft.command
    def changing_parts(self, text: str) -> None:
        order = Order(text)
        order.touch()

    @rayraft.command
    def later(self) -> None:
        rayraft.after(1, self.end)

    def end(self) -> None:
        self.found = os.urandom(8)

    @rayraft.command
    def lasting(self) -> None:
        begin = time.perf_counter()
        self.order.sort()
        self.found = time.perf_counter() - begin

    @rayraft.command
    def files(self) -> None:
        with open("/etc/hostname") as file:
            self.found = file.read()

    @rayraft.command
    def paths(self) -> None:
        self.found = Path("/etc/hostname").read_text()

    @rayraft.command
    def environment(self) -> None:
        self.found = os.environ["HOME"]

    @rayraft.command
    def process(self) -> None:
        self.found = os.getpid()

    @rayraft.command
    def hashed(self, key: str) -> None:
        self.rows[key] = hash(key) % 8

    @rayraft.command
    def address(self) -> None:
        self.found = id(self.rows)

    @rayraft.command
    def words(self, text: str) -> None:
        self.found = list(set(text.split()))

    @rayraft.command
    def each_name(self) -> None:
        for name in self.names:
            self.order.append(name)

    @rayraft.command
    def any_name(self) -> None:
        self.found = self.names.pop()


def only(command: str) -> type:
    """Return a class with one command of `Reads`."""
    members = {name: value for name, value in vars(Reads).items() if name.startswith("_draw") or name == "end"}
    return type("Only", (Base,), {**members, command: vars(Reads)[command], "__module__": __name__})


COMMANDS = [name for name, member in vars(Reads).items() if hasattr(member, "__rayraft__")]


@pytest.mark.parametrize("command", COMMANDS)
def test_lint_reports_a_nondeterministic_command_with_its_line(command: str) -> None:
    told = determinism_warning(only(command))
    assert f"Only.{command}, line " in told
    assert "of test_lint.py" in told


def test_lint_warning_gives_the_line_and_a_suggested_replacement() -> None:
    line = Reads.by_module.__code__.co_firstlineno + 2
    assert f"line {line} of test_lint.py: time.time() reads the clock" in determinism_warning(only("by_module"))
    assert "use rayraft.wall_time() or rayraft.now(), or pass the time as an argument" in determinism_warning(
        only("by_module")
    )
    assert determinism_warning(Reads).count("\n") == MAX_FINDINGS + 1  # and how many more there are


class Good(Base):
    """Has all that looks like a fault and is none."""

    def __init__(self) -> None:
        super().__init__()
        self.random = random.Random(7)
        self.id = uuid.uuid4()
        self.time: Callable[[], float] = rayraft.now

    @rayraft.command
    def arguments(self, time: Any, id: str, hash: int, random: Any) -> None:
        self.rows[id] = time.time, hash, random

    @rayraft.command
    def seeded(self, text: str) -> float:
        random.seed(text)
        return random.random() + random.Random(text).random() + self.random.random()

    @rayraft.command
    def made_of_arguments(self, text: str, now: str, at: float) -> None:
        self.rows[text] = datetime.fromisoformat(now), time.gmtime(at), uuid.UUID(text), self.time(), rayraft.now()
        self.rows[now] = uuid.uuid5(uuid.NAMESPACE_DNS, text), date(2030, 1, 1), os.path.join(text, now), hash(3)

    @rayraft.command
    def sets(self, text: str) -> None:
        words = set(text.split())
        self.names |= words
        for word in sorted(words):
            self.order.append(word)
        for word in words:
            self.names.discard(word)
        self.rows[text] = sorted([word.lower() for word in words])
        self.found = len(words), sorted(words), max(word for word in words), "a" in self.names
        for each in {1, 2, 3}:
            self.order.append(each)

    @rayraft.command
    def list_of_a_name_that_is_a_set_elsewhere(self, words: list[str]) -> None:
        self._note(" ".join(words))
        for word in words:
            self.order.append(word)

    def _note(self, text: str) -> None:
        words = set(text.split())
        self.found = len(words)

    @rayraft.command
    def measured(self) -> None:
        begin = time.perf_counter()
        self.order.clear()
        took = time.perf_counter() - begin
        if took > 1:
            log.warning("this took %s", took)
        log.info("done at %s", datetime.now())
        print(time.time())

    @rayraft.query
    def age(self) -> Any:
        return time.time(), random.random(), list(self.names), self._now()

    def _now(self) -> datetime:
        return datetime.now()

    @cached_property
    def for_queries(self) -> float:
        return time.time()


def test_determinism_lint_gives_no_warning_for_deterministic_code() -> None:
    assert determinism_warning(Good) == ""
    assert determinism_warning(rayraft.KeyValue) == ""


def test_determinism_lint_gives_no_warning_if_the_class_source_is_unavailable() -> None:
    names: dict[str, Any] = {}
    exec("import rayraft, time\nclass A:\n  @rayraft.command\n  def a(self): self.b = time.time()", names)
    assert determinism_warning(names["A"]) == ""


def test_start_logs_the_determinism_warning_before_connecting_to_ray(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    class NoRay(Exception):
        pass

    def refuse() -> None:
        raise NoRay

    monkeypatch.setattr(start, "ensure_ray", refuse)
    monkeypatch.setattr(notices, "_warned_subjects", set())
    with pytest.raises(NoRay):
        rayraft.start(only("by_module"), name="warned", data_dir=tmp_path)
    assert "Only.by_module, line " in caplog.text


class Guarded:
    def _is_due(self) -> bool:
        return time.monotonic() > 5

    @rayraft.command(key="key", when=lambda self, key: time.time() > max(key, 0, key=lambda each: -each))
    def inline(self, key: float) -> None:
        pass

    @rayraft.command(
        atomic=True,
        when=lambda self: self._is_due(),
    )
    def through_method(self) -> None:
        pass

    @rayraft.command(when=lambda self: rayraft.now() > 5)
    def good(self) -> None:
        pass


def test_lint_reads_the_guards_of_commands() -> None:
    _, inline, through_method = determinism_warning(Guarded).splitlines()
    line = Guarded.inline.__code__.co_firstlineno
    assert inline.startswith(f"  Guarded.inline, line {line} of test_lint.py: time.time() reads the clock")
    assert through_method.startswith(f"  Guarded.through_method, line {line - 2} of test_lint.py: time.monotonic()")


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    state = random.getstate()
    random.seed(a=seed)
    yield
    random.setstate(state)


class Cursor:
    def _draw(self) -> int:
        return random.randint(0, 9)

    @rayraft.command
    def a_seeded(self, seed: int) -> int:
        with seeded(seed):
            return self._draw() + random.randint(0, 9)

    @rayraft.command
    def b_unseeded(self) -> int:
        return self._draw()


def test_lint_accepts_the_global_generator_only_in_commands_that_seed_it() -> None:
    _, finding = determinism_warning(Cursor).splitlines()
    assert finding.startswith("  Cursor.b_unseeded, line ")


class Limiter:
    def __init__(self) -> None:
        time.sleep(0)

    @rayraft.command
    def admit(self) -> None:
        while rayraft.now() < 5:
            time.sleep(0.05)

    @rayraft.command
    async def admit_async(self) -> None:
        await asyncio.sleep(0.05)

    @rayraft.query
    def slow(self) -> None:
        time.sleep(1)


def test_lint_warns_of_a_sleep_in_a_command(caplog: pytest.LogCaptureFixture) -> None:
    warn_of_ray_work_and_sleeps(Limiter)
    blocking, suspending = caplog.messages
    assert re.match(r"Limiter\.admit, line \d+ of test_lint.py: time\.sleep\(\) .*when=", blocking)
    assert re.match(r"Limiter\.admit_async, line \d+ of test_lint.py: asyncio\.sleep\(\) .*when=", suspending)
    assert determinism_warning(Limiter) == ""

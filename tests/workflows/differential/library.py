"""The user's module of the generated workflows. It is loaded once with rayraft, and once with a plain stand-in."""

import asyncio
import builtins
import contextvars
import enum
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import rayraft
from tests.workflows.differential.world import WAIT_TIMEOUT, world


class Verdict(enum.Enum):
    GOOD = 1
    BAD = 2


class Declined(Exception):
    def __init__(self, code: int, *, connection: Any = None) -> None:
        super().__init__(f"declined with {code}")
        self.code, self.connection = code, connection


@dataclass
class Cart:
    items: list[Any] = field(default_factory=list)
    tags: set[str] = field(default_factory=set)
    total: int = 0


class Shop:
    def __init__(self, number: int) -> None:
        self.number, self.sold = number, 0

    @rayraft.step
    def sell(self, label: str) -> int:
        self.sold += self.number
        world.effect(label, self.sold)
        return self.sold

    @rayraft.step
    async def stock(self) -> int:
        await asyncio.sleep(0)
        return self.number


@rayraft.step
def echo(label: str, value: Any = None) -> Any:
    world.effect(label, value)
    return value


@rayraft.step
async def echo_later(label: str, value: Any = None) -> Any:
    await asyncio.sleep(world.jitter())
    world.effect(label, value)
    return value


@rayraft.step
def judge(label: str, number: int) -> tuple[Verdict, Cart]:
    world.effect(label, number)
    return Verdict(1 + number % 2), Cart([number])


@rayraft.step
def total(label: str, numbers: Any) -> int:
    world.effect(label, numbers)
    return sum(numbers.values() if isinstance(numbers, dict) else numbers)


def _change(data: dict[str, Any], how: int) -> Any:
    cart = data["cart"]
    if how == 0:
        data["price"] -= 10
    elif how == 1:
        cart.items.append(item := {"count": len(cart.items)})
        return item
    elif how == 2:
        cart.total += 1
        cart.tags.add(f"tag {cart.total % 2}") if cart.total % 3 else cart.tags.clear()
    elif how == 3:
        data["price"] = data.pop("price")
        cart.items.reverse()
    elif how == 4:
        data["alias"] = cart.items
    elif how == 5:
        data["buffer"][0] = (data["buffer"][0] + 1) % 256
        del cart.items[:1]
    else:
        data["price"] += 1
        raise Declined(how)
    return cart.items


@rayraft.step
def change(label: str, data: dict[str, Any], how: int) -> Any:
    world.effect(label, show(data))
    return _change(data, how)


@rayraft.step
async def change_later(label: str, data: dict[str, Any], how: int) -> Any:
    await asyncio.sleep(0)
    world.effect(label, show(data))
    return _change(data, how)


@rayraft.step
async def inspect_later(label: str, shared: list[Any]) -> None:
    await asyncio.sleep(world.jitter())
    world.effect(label)


def _raise(kind: int) -> None:
    if kind == 0:
        raise Declined(402, connection=threading.Lock())
    if kind == 1:
        raise Declined(500) from KeyError("card")
    if kind == 2:
        try:
            {}["missing"]
        except KeyError:
            raise OSError(2, "No such file", "data.csv")  # noqa: B904
    if kind == 3 and hasattr(builtins, "ExceptionGroup"):
        group = builtins.ExceptionGroup
        raise group("both", [Declined(1), group("inner", [ValueError(2), Declined(3)])])
    if kind == 4:
        sys.exit(3)
    raise StopIteration(7)


@rayraft.step
def fail(label: str, kind: int) -> None:
    world.effect(label, kind)
    _raise(kind)


@rayraft.step(retries=2, non_retryable=Declined)
def flaky(label: str, is_fatal: bool) -> str:
    if is_fatal:
        world.effect(label)
        raise Declined(1)
    if world.fails(label, 2):
        raise ConnectionError(label)
    world.effect(label)
    return label


def _connect(label: str, failures: float) -> str:
    if world.attempt(label) <= failures:
        raise ConnectionError(label)
    world.effect(label)
    return label


@rayraft.step(retries=2, interval_seconds=world.long_pause)
def connect(label: str, failures: float) -> str:
    return _connect(label, failures)


@rayraft.step(retries=2, interval_seconds=world.long_pause)
async def connect_later(label: str, failures: float) -> str:
    await asyncio.sleep(0)
    return _connect(label, failures)


def lock(name: str) -> rayraft.Lock:
    return rayraft.Lock(world.coordinator, name)


def permits(name: str) -> rayraft.Semaphore:
    return rayraft.Semaphore(world.coordinator, name, 2)


def jobs(name: str, attempts: int | None = None) -> rayraft.Queue:
    return rayraft.Queue(world.coordinator, name, attempts=attempts)


@rayraft.step
def check_holders(label: str, name: str, tokens: list[int], is_semaphore: bool = False) -> None:
    """Ask the coordinator, not the history. A lock that was lost and acquired again has another token."""
    holders = (permits if is_semaphore else lock)(name).holders()
    world.effect(label, "as expected" if [each.token for each in holders] == tokens else "wrong holders")


@rayraft.step
def count_jobs(label: str, name: str) -> None:
    world.effect(label, (jobs(name).qsize(), jobs(name).taken()))


@rayraft.step
def block(label: str, place: str) -> None:
    world.effect(label)
    world.actions["block"](place)


@rayraft.step
def held(label: str) -> str:
    assert world.gate(label).wait(WAIT_TIMEOUT)
    world.effect(label)
    return label


@rayraft.step
def release(label: str, gate: str) -> None:
    world.effect(label)
    world.gate(gate).set()


@rayraft.step
async def hang(label: str) -> None:
    world.effect(f"optional {label}")
    await asyncio.sleep(WAIT_TIMEOUT)


@rayraft.step(timeout=0.002)
def too_slow(label: str) -> None:
    world.gate(label).wait(WAIT_TIMEOUT)


@rayraft.step
def ask(label: str) -> None:
    world.effect(label)
    world.post(label)


@rayraft.step
def act(label: str, action: str) -> None:
    world.effect(label)
    world.actions[action]()


def child(label: str, kind: int | None) -> Any:
    found = judge(f"{label} a", 1)
    return found if kind is None else fail(f"{label} b", kind)


def guarded_child(label: str, name: str, token: int) -> Any:
    rayraft.sleep(0.002)
    check_holders(f"{label} a", name, [token])
    return lock(name).acquire(timeout=0), jobs(label).put(1)


def doomed_child(label: str, action: str) -> None:
    try:
        act(f"{label} a", action)
        rayraft.receive()
    finally:
        echo(f"{label} cleanup")


def in_threads(*calls: Any) -> list[Any]:
    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(contextvars.copy_context().run, *call) for call in calls]
    return [future.result() for future in futures]


def new_data() -> dict[str, Any]:
    return {"price": 100, "cart": Cart(), "buffer": bytearray(2)}


def show(data: dict[str, Any]) -> str:
    cart = data["cart"]
    return repr([*data, data["price"], cart.items, sorted(cart.tags), cart.total, data["buffer"], data.get("alias")])


def describe(error: BaseException | None) -> Any:
    if error is None or type(error).__name__ == "RemoteTraceback":
        return None
    members = [describe(each) for each in getattr(error, "exceptions", ())]
    about = [getattr(error, name, None) for name in ("code", "value", "filename")]
    causes = describe(error.__cause__), describe(error.__context__)
    return type(error).__name__, isinstance(error, Declined), str(error), about, members, causes

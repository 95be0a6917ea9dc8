"""Arguments that a process can open only with a module that some nodes lack for a time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rayraft.lab.history import Kind
from rayraft.lab.simulation.clients import Client
from rayraft.lab.simulation.model import Replies
from rayraft.lab.simulation.node import CheckedMachine, Node
from rayraft.lab.simulation.plan import Plan, random_plan, random_stream
from rayraft.lab.simulation.record import Call
from rayraft.lab.simulation.run import Report, Simulation
from rayraft.machine.calls import encode_call
from rayraft.raft.types import Entry

MODULES = ("numbers_2", "shapes")
SLICE = 2.0  # seconds in which what a node has stays the same

Lacks = Callable[[str], bool]


class Provisions:
    """What the node has that works at the moment. Only one does: the simulator does one thing at a time."""

    lacks: Lacks | None = None  # None: it is no node that opens an argument


def lacking(plan: Plan, share: float, node: Node) -> Lacks:
    """Return which modules a node lacks, for ``share`` of the time. At the end of all faults it has all."""
    known: dict[tuple[str, int], bool] = {}

    def lacks(module: str) -> bool:
        if node.world.now >= plan.seconds:
            return False
        at = module, int(node.world.now / SLICE)
        if at not in known:
            known[at] = random_stream(plan.seed, f"node {node.id} {at}").random() < share
        return known[at]

    return lacks


class Parcel:
    """Pickles a value so that it takes a module to open it."""

    def __init__(self, module: str, value: Any) -> None:
        self.content = module, value

    def __reduce__(self) -> Any:
        return _open, self.content


def _open(module: str, value: Any) -> Any:
    if Provisions.lacks is not None and Provisions.lacks(module):
        raise ModuleNotFoundError(f"No module named {module!r}")
    return value


class PoorMachine(CheckedMachine):
    """Opens arguments with the modules of its node."""

    def __init__(self, node: Node, lacks: Lacks) -> None:
        super().__init__(node)
        self._lacks = lacks

    def apply_unchecked(self, entry: Entry) -> Replies:
        Provisions.lacks = self._lacks
        try:
            return super().apply_unchecked(entry)
        finally:
            Provisions.lacks = None

    def reject_unloadable_calls(self, request: bytes) -> bytes:
        Provisions.lacks = self._lacks
        try:
            return super().reject_unloadable_calls(request)
        finally:
            Provisions.lacks = None


class Carrier(Client):
    """A client that sends some values as parcels."""

    def _encode(self, call: Call) -> bytes:
        if call.kind is not Kind.WRITE:
            return super()._encode(call)
        return encode_call("put", (call.key, Parcel(self._rng.choice(MODULES), call.input)), {})


class Poor(Simulation):
    def __init__(self, plan: Plan, share: float) -> None:
        self._share, self._lacks = share, dict[int, Lacks]()
        super().__init__(plan)

    def new_client(self, number: int) -> Client:
        return Carrier(self.world, self.history, number)

    def new_machine(self, node: Node) -> CheckedMachine:
        lacks = self._lacks.setdefault(node.id, lacking(self.plan, self._share, node))
        return PoorMachine(node, lacks)


def simulate(seed: int, share: float, seconds: float = 20.0) -> Report:
    return Poor(random_plan(seed, None, seconds), share).run()

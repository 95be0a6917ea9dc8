"""Store the snapshot of an object that has received instances of many kinds of script classes."""

import lzma

from tests.machine.code.support import Client, Node
from tests.machine.support import saved
from tests.model.processes import separate_processes
from tests.releases.calls import HERE, commit

SAMPLE_NAME = "stamps.snapshot.xz"
KINDS = """
import abc, collections, dataclasses, enum, functools, typing

class Priced:
    scale = 1

    def amount(self):
        return 1

@typing.runtime_checkable
class HasAmount(typing.Protocol):
    def amount(self): ...

class Outer:
    class Color(Priced, enum.Enum):
        RED = enum.auto()
        CRIMSON = 1

    @dataclasses.dataclass(frozen=True, slots=True)
    class Size:
        width: int = 2

class Access(Priced, enum.IntFlag):
    READ = 1
    WRITE = 2

class Point(typing.NamedTuple):
    x: int = 1

    def amount(self):
        return isinstance(self, HasAmount)

class Pair(collections.namedtuple("Pair", "a b"), Priced):
    scale = 1

@functools.total_ordering
@dataclasses.dataclass
class Box(Priced, abc.ABC, typing.Generic[typing.AnyStr]):
    color: object = Outer.Color.RED
    size: object = Outer.Size()
    tags: list = dataclasses.field(default_factory=list)

    def __lt__(self, other, missing=object()):
        return NotImplemented

def local(rate):
    @dataclasses.dataclass(frozen=True, slots=True)
    class Local(Priced):
        color: object = Outer.Color.RED
        tags: tuple = dataclasses.field(default_factory=tuple)

        @property
        def rate(self):
            return rate, Local

    return Local()
"""
VALUES = "Outer.Color.RED", "Access.READ | Access.WRITE", "Point()", "Pair(1, 2)", "Box()", "local(set('abc'))"


def make_sample() -> bytes:
    with separate_processes():
        client, node = Client(script=KINDS), Node()
        for value in VALUES:
            node.run(client.call("add", value))
        return saved(node.machine)


if __name__ == "__main__":
    path = HERE / commit()[:7] / SAMPLE_NAME
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(make_sample()))

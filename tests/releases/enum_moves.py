"""Store the commands of a reshard whose rows hold enum members. Each version of Python writes its own sample."""

import lzma
import platform
import sys
from importlib import import_module

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.pickling.unpickling import ShippedClasses
from rayraft.sharding.operations import ShardCommand
from tests.machine.shards import Shards
from tests.releases.calls import HERE, PROGRAMS, commit

SAMPLE_NAME = "enum_moves-{python}.msgpack.xz"
USERS = [f"user-{number}" for number in range(20)]


def two_empty_shards(*, is_from_other_python: bool = False) -> Shards:
    """Return the shards, which treat the program's classes as shipped with the object."""
    program = import_module("tickets")
    shards = Shards(program.Tickets, 2)
    shipped = {("tickets", name): cls for name, cls in vars(program).items() if isinstance(cls, type)}
    names = ShippedClasses(shipped)
    names.is_from_other_python = is_from_other_python
    for machine in shards.machines:
        machine.mover.bind(machine._object, names)
    return shards


def make_log() -> list[tuple[int, bytes]]:
    shards = two_empty_shards()
    adds = [ShardCommand(shards.machines.index(shards.owner(user)), "add", (user,)) for user in USERS]
    steps = [*(step for add in adds for step in shards._execute(add)), *shards.steps(1)]
    return [(step.group, encode_call(step.method, step.args, {})) for step in steps if not step.is_query]


if __name__ == "__main__":
    sys.path.insert(0, str(PROGRAMS / "tickets"))
    path = HERE / commit()[:7] / SAMPLE_NAME.format(python=platform.python_version())
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(make_log())))

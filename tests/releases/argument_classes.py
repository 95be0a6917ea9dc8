"""Store the script classes that commands have passed: ``python -m tests.releases.argument_classes COMMIT``."""

import lzma
import sys
from pathlib import Path

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.wire.requests import DEFINITION_RULES
from tests.machine.code.support import Client, Node
from tests.machine.support import saved
from tests.model.processes import separate_processes
from tests.releases import stamps

FILE = "argument_classes.snapshot.xz"
SCRIPT = (
    stamps.KINDS
    + """
import itertools

RATES = [{rate}]
NAMES = set("abc")
ids = itertools.count()

class Ticket:
    count = 0

    def __init__(self):
        Ticket.count += 1

    def renew(self):
        return next(ids), NAMES

    def amount(self):
        return RATES[0]
"""
)
VALUES = *stamps.VALUES[:-1], "local(1)"


def make_sample() -> bytes:
    """The state has no `Ticket`, so only the stored classes have its definition."""
    APPLY_CONTEXT.rules = DEFINITION_RULES
    with separate_processes():
        client, node = Client(script=SCRIPT), Node()
        node.run(client.call("add", "Ticket()"))
        node.run(client.call("clear"))
        for value in VALUES:
            node.run(client.call("add", value))
        return saved(node.machine)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(make_sample()))

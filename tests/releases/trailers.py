"""Store a `KeyValue` value and a cached reply that have trailers: ``python -m tests.releases.trailers COMMIT``."""

import lzma
import sys
from pathlib import Path

from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.pickling.argument_pickler import pickle_sealed
from rayraft.machine.sealed import Sealed
from rayraft.machine.wire.requests import LATEST_RULES
from tests.machine.support import Log, replicated, saved

VALUE_FILE, REPLY_FILE = "value_trailer.snapshot.xz", "reply_trailer.snapshot.xz"


class Teller:
    def pay(self) -> None:
        raise declined()


def declined() -> ValueError:
    """Return an error with a cause, which plain pickle drops."""
    error = ValueError("declined")
    error.__cause__ = KeyError("card")
    return error


def sealed_error() -> Sealed:
    return Sealed(pickle_sealed(None, declined()))


def new_log(cls: type) -> tuple[Log, int]:
    """Return the log of a new group, and its first session, whose ID is always the same."""
    log = Log(replicated(cls))
    log.rules = LATEST_RULES
    return log, log.open_session()


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    store, session = new_log(KeyValue)
    store.send(session, 1, "put", "error", sealed_error())
    (folder / VALUE_FILE).write_bytes(lzma.compress(saved(store.machine)))
    teller, session = new_log(Teller)
    teller.send(session, 1, "pay")
    (folder / REPLY_FILE).write_bytes(lzma.compress(saved(teller.machine)))

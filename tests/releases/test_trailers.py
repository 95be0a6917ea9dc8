"""The trailers of a stored value and of a cached reply still supply what plain pickle drops."""

import io
import lzma
from pathlib import Path

import pytest

from rayraft.machine.keyvalue import KeyValue
from tests.machine.support import Log, ask, value
from tests.releases.trailers import REPLY_FILE, VALUE_FILE, Teller, new_log, sealed_error

FOLDERS = sorted(path.parent for path in Path(__file__).parent.glob(f"*/{VALUE_FILE}"))
pytestmark = [
    pytest.mark.usefixtures("latest_rules"),
    pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name),
]


def reopened(cls: type, path: Path) -> tuple[Log, int]:
    log, session = new_log(cls)
    log.machine.restore(io.BytesIO(lzma.decompress(path.read_bytes())))
    return log, session


def test_a_stored_value_is_read_whole_and_matches_a_new_copy(folder: Path) -> None:
    store, session = reopened(KeyValue, folder / VALUE_FILE)
    assert repr(ask(store.machine.machine, "get", "error").__cause__) == "KeyError('card')"
    assert value(store.send(session, 2, "compare_and_swap", "error", sealed_error(), 0)) is True


def test_a_retry_gets_the_cause_from_the_cached_reply(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.releases.trailers.declined", lambda: ValueError("ran again"))
    teller, session = reopened(Teller, folder / REPLY_FILE)
    with pytest.raises(ValueError, match="declined") as raised:
        value(teller.send(session, 1, "pay"))
    assert repr(raised.value.__cause__) == "KeyError('card')"

"""A log with calls of `rayraft.modify` replays without the script that sent them."""

import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.wire.requests import encode_request
from tests.machine.support import Log, replicated, value
from tests.releases.modifications import FILE, Sample


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_log_with_modifications_replays_as_it_ran(path: Path) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    log = Log(machine := replicated())
    log.rules = sample.rules
    session = log.open_session()
    requests = [encode_request(session, number, 0, [call]) for number, call in enumerate(sample.calls, 1)]
    kept, undone, fenced = (answer for request in requests for _, answer in log.commit(request))
    assert (value(kept), value(fenced)) == (0, 5)
    with pytest.raises(ValueError, match="substring not found"):
        value(undone)
    first, second = machine.instance.obj.notes
    assert (first.text, second.text) == ("kept", "also kept")
    assert type(first) is type(second)

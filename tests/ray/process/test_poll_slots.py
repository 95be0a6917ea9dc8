"""Without links, each waiting poll occupies one of the node's threads."""

from rayraft.machine.api.change_feed import encode
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.spare_polls import decode_any_poll, spare_poll, without_spare_flag


def test_standby_long_poll_is_made_non_blocking_even_when_wrapped_for_archive_durability() -> None:
    envelope = envelop(ArchivedCall.POLL)
    cleared = without_spare_flag(envelope + encode(spare_poll("@process")))
    assert cleared.startswith(envelope)
    assert not decode_any_poll(cleared[len(envelope) :]).spare
    assert without_spare_flag(cleared) == cleared
    assert without_spare_flag(b"malformed") == b"malformed"

"""A backup download keeps several reads in flight."""

import pytest

from rayraft.ray.admin import backup
from tests.planted import caught_by

CONTENT = bytes(range(255))


def download(content: bytes, total: int, patch: pytest.MonkeyPatch) -> tuple[bytes, int]:
    """Return the data and the number of round trips. A read completes one round trip after it was requested."""
    now = 0

    def result_of(reference: tuple[int, int], timeout_s: float) -> bytes:
        nonlocal now
        offset, requested_at = reference
        now = max(now, requested_at + 1)
        return content[offset : offset + 10]

    patch.setattr(backup, "result_of", result_of)
    return b"".join(backup._read_chunks(lambda offset: (offset, now), total)), now


def test_backup_download_pipelines_its_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    assert download(CONTENT, len(CONTENT), monkeypatch) == (CONTENT, 5)


def test_planted_bug_that_disables_read_pipelining_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup, "READS_IN_FLIGHT", 1)
    caught_by(test_backup_download_pipelines_its_reads, monkeypatch)


@pytest.mark.parametrize("size", [0, 4, 10, 95, 250])
def test_a_truncated_snapshot_is_rejected(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(backup._BackupUnavailable, match=f"truncated after {size} of 255"):
        download(CONTENT[:size], len(CONTENT), monkeypatch)

from collections.abc import Callable
from functools import cache, partial

import pytest

from rayraft.machine.code.modules import StoredSourceLoader
from rayraft.machine.disk import rows
from rayraft.machine.sharding.moves import index, pages
from rayraft.sharding import resharding, transfer
from tests.machine.shards import use_hash_slots
from tests.model.programs import Client, Program

HASH_SLOT_COUNT = 16


@pytest.fixture(scope="session")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Callable[[Program], Client]:
    return cache(partial(Client, directory=tmp_path_factory.mktemp("programs")))


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a few rows cross every limit that gigabytes cross in production."""
    use_hash_slots(monkeypatch, HASH_SLOT_COUNT)
    monkeypatch.setattr(resharding, "INDEX_BATCH_KEYS", 6)
    monkeypatch.setattr(transfer, "INDEX_BATCH_KEYS", 6)
    monkeypatch.setattr(transfer, "PAGE_BYTES", 400)
    monkeypatch.setattr(transfer, "FRAGMENT_BYTES", 1_500)
    monkeypatch.setattr(transfer, "DELETE_BATCH_ROWS", 2)
    monkeypatch.setattr(pages, "MAX_PAGE_ROWS", 3)
    monkeypatch.setattr(index, "MAX_SCAN_BYTES", 2_000)
    monkeypatch.setattr(rows, "FLUSH_BYTES", 600)
    monkeypatch.setattr(rows, "MAX_OPEN_BYTES", 1_000)
    # Only for speed: every node compiles the same few modules.
    compiled, compile_source = {}, StoredSourceLoader.get_code
    monkeypatch.setattr(
        StoredSourceLoader,
        "get_code",
        lambda loader, name: (
            compiled.get(loader.source) or compiled.setdefault(loader.source, compile_source(loader, name))
        ),
    )


@pytest.fixture(autouse=True)
def _current_rules(latest_rules: None) -> None:
    """The model describes today's commands, and no replica sets their rules here."""

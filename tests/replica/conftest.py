import pytest


@pytest.fixture(autouse=True)
def _own_machine_lock(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Forked children take turns by locking the temporary directory, and must not wait for those of other programs."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path_factory.getbasetemp()))

"""The `workflows` section: its results, and DBOS, which it compares with."""

import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.bench.peers import dbos_peer
from rayraft.bench.peers.dbos_peer import (
    POSTGRES_BINARY_NAMES,
    postgres_binaries,
    start_dbos,
    start_postgres,
)
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.sections.workflows import throughput, workflow_results
from rayraft.errors import RayraftError
from tests.bench.support import constant, named


@pytest.fixture
def directory() -> Iterator[Path]:
    """Skip without DBOS or Postgres. Give a directory that Postgres's user can reach, unlike `tmp_path`."""
    pytest.importorskip("dbos")
    try:
        postgres_binaries()
    except NotInstalled as why:
        pytest.skip(str(why))
    with tempfile.TemporaryDirectory() as path:
        os.chmod(path, 0o711)
        yield Path(path)


def test_dbos_is_skipped_with_an_install_hint_if_it_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "dbos", None)
    with pytest.raises(NotInstalled, match=r"rayraft\[peers\]"), start_dbos(tmp_path):
        pass


@pytest.mark.long
def test_benchmark_postgres_uses_fsync_listens_on_loopback_and_stops_on_exit(directory: Path) -> None:
    import psycopg

    wanted = {"fsync": "on", "synchronous_commit": "on", "listen_addresses": "127.0.0.1", "unix_socket_directories": ""}
    with start_postgres(directory) as (url, _):
        pid = int((directory / "postgres" / "postmaster.pid").read_text().split()[0])
        with psycopg.connect(url, dbname="postgres") as connection:
            assert {name: next(connection.execute(f"SHOW {name}"))[0] for name in wanted} == wanted
        with pytest.raises(psycopg.OperationalError, match="password"):
            psycopg.connect(url, dbname="postgres", password="wrong")
    assert not Path(f"/proc/{pid}").exists()


@pytest.mark.long
def test_dbos_benchmark_ignores_the_users_environment_variables(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either variable would make it fail."""
    monkeypatch.setenv("DBOS__CLOUD", "true")
    monkeypatch.setenv("PGOPTIONS", "-c no_such_setting=1")
    with start_dbos(directory) as engine:
        assert engine.time_runs(3)[1] == [0, 1, 2]


def test_postgres_lookup_picks_the_newest_complete_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(dbos_peer, "DEBIAN_POSTGRES_DIR", tmp_path)
    with pytest.raises(NotInstalled, match="Debian: postgresql"):
        postgres_binaries()
    for version, names in {"9.6": POSTGRES_BINARY_NAMES, "15": POSTGRES_BINARY_NAMES, "17": ["pg_isready"]}.items():
        (tmp_path / version / "bin").mkdir(parents=True)
        for name in names:
            (tmp_path / version / "bin" / name).touch()
    assert postgres_binaries() == tmp_path / "15" / "bin"


def test_ratio_to_dbos_is_the_median_of_the_per_round_ratios() -> None:
    rounds = {"rayraft": [1.0, 2.0, 9.0], "DBOS": [4.0, 1.0, 3.0]}
    steps = {name: [*map(constant, values)] for name, values in rounds.items()}
    found = named(workflow_results(500, steps, rounds, "DBOS 3"))
    assert (found["rayraft.step_p99"], found["of_dbos.step_p50"]) == (9.0, 2.0)
    assert (found["rayraft.rate"], found["DBOS.rate"], found["of_dbos.rate"]) == (2.0, 3.0, 2.0)


def test_throughput_measurement_raises_on_wrong_workflow_results() -> None:
    def time_runs(count: int) -> tuple[float, list[int]]:
        return 0.5, [0, 1]

    assert throughput("DBOS", time_runs, 2) == 4
    with pytest.raises(RayraftError, match="DBOS returned wrong results"):
        throughput("DBOS", time_runs, 3)

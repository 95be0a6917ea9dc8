"""`rayraft.peek` reads the backups of all releases, without Ray and without the programs that wrote them."""

import subprocess
import sys
from pathlib import Path

import pytest

import rayraft
from tests.releases.calls import HERE, shown
from tests.releases.sharded_backup import KEYS
from tests.releases.support import Sample, samples

pytestmark = pytest.mark.long
SHARDED = HERE / "0be9297" / "sharded-backups" / "monday"
WITHOUT_SOURCE = HERE / "d27a0d8" / "backup-shop.backup"  # its methods are the bytecode of an older Python
UPGRADED = HERE / "571d4df" / "backup-shop.backup"


@pytest.mark.parametrize("sample", samples(backups=True))
def test_a_backup_has_the_answers_of_its_group(sample: Sample) -> None:
    if sample.path == WITHOUT_SOURCE:
        assert rayraft.peek(sample.path).stock[0].cents == 999
        return
    queries = sample.found["answers"]
    answers = rayraft.peek(sample.path, lambda state: [getattr(state, name)(*args) for name, args, _ in queries])
    assert [*map(shown, answers)] == [answer for *_, answer in queries]


def test_a_sharded_backup_gives_one_object_per_shard() -> None:
    first, second = rayraft.peek(SHARDED)
    assert dict(first.scan() + second.scan()) == dict.fromkeys(KEYS, "monday")


def test_neither_process_imports_ray_and_the_caller_keeps_its_modules(tmp_path: Path) -> None:
    program = f"""
import sys, rayraft
print(rayraft.peek({str(UPGRADED)!r}).owner, rayraft.peek({str(UPGRADED)!r}, lambda state: "ray" in sys.modules))
print("ray" in sys.modules, "shop" in sys.modules)
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, cwd=tmp_path)
    assert output.split() == ["ann", "False", "False", "False"]


def test_errors_reach_the_caller(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        rayraft.peek(UPGRADED, lambda state: 1 / 0)
    (tmp_path / "cut").write_bytes(UPGRADED.read_bytes()[:-1])
    with pytest.raises(rayraft.DamagedBackup):
        rayraft.peek(tmp_path / "cut")


def test_a_directory_without_a_backup_is_not_called_damaged(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    with pytest.raises(rayraft.BadCall, match=r"directory without a backup\. If it is an archive, .*rayraft restore"):
        rayraft.peek(tmp_path)

"""Use the data of an older release as a user does: with `rayraft.start` and `rayraft.restore`."""

import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.workflows.on_ray.workers import resume_workers
from tests.releases.calls import HERE, keys_of, shown
from tests.releases.support import Sample, mark_as_original, samples, settings_for, users_code

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
# One sample of each release, or of the nearest commit that has any. `test_data` opens all of them without Ray.
ON_RAY = {
    "0.1.0 at d27a0d8": "d27a0d8/shop-snapshot",
    "0.1.0 at b13eb54": "cae7ef1/coordination",
    "0.1.0 at 6081178": "6081178/members",
    "0.2.0": "6814500/families",
    "1.0.0": "5771ab7/spread",
    "1.1.0": "571d4df/weights-snapshot",
    "1.2.0": "2293024/desk",
    "1.3.0": "4e3924d/desk",
    "2.0.0": "4370ee6/desk",
    "3.0.0": "bd8431b/desk",
    "4.0.0": "682c427/desk",
}
BY_ID = {each.id: each for each in samples()}


def check(handle: rayraft.Handle, found: dict[str, Any]) -> None:
    for method, args, answer in found["answers"]:
        assert shown(getattr(handle, method)(*args)) == answer


@pytest.mark.parametrize("sample", [BY_ID[each] for each in ON_RAY.values()])
def test_group_stored_by_an_older_release_starts(
    sample: Sample, start_group: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cls, args, kwargs = users_code(sample, monkeypatch)
    found, data_dir = sample.found, sample.unpack(tmp_path)
    mark_as_original(tmp_path)
    options = {"nodes": len(found["voters"]), "args": args, "kwargs": kwargs, "settings": settings_for(found)}
    name, _, shard = found["group"].partition("#")
    # Workers and due schedules change the state, so they resume only after it has been compared.
    deferred: list[Callable[[], None]] = []
    monkeypatch.setattr(
        "rayraft.ray.startup.group.resume_workers",
        lambda *args, **kwargs: deferred.append(partial(resume_workers, *args, **kwargs)),
    )
    if shard:  # the only group of a spread object
        start_group(cls, name, shards=1, data_dir=data_dir.resolve().parent, **options)
        start_group.names[:] = [found["group"]]  # type: ignore[attr-defined]
    else:
        start_group(cls, name, data_dir=data_dir, **options)
    handle = rayraft.connect(found["group"])
    check(handle, found)
    members = handle.cluster.configuration()
    assert (list(members.voters), list(members.learners)) == (found["voters"], found["learners"])
    for resume in deferred:
        resume()
    if "parent/0" in found.get("runs", ()):  # its worker and its runtime environment are gone
        child = rayraft.Flow(handle, "parent/0")
        child.send("go")
        if found["python"] == [*sys.version_info[:2]]:
            assert child.result(120) == ((0, "before"), "go", ("end", "after"))
        else:
            with pytest.raises(rayraft.Unreadable, match="bytecode of another version of Python"):
                child.result(120)


@pytest.mark.parametrize("sample", samples(backups=True)[-1:])
def test_backup_from_an_older_release_is_restored(
    sample: Sample, start_group: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    users_code(sample, monkeypatch)
    start_group.names.append("restored")  # type: ignore[attr-defined]
    data_dir = tmp_path / "data"
    handle = rayraft.restore(sample.path, name="restored", nodes=1, data_dir=data_dir, supervise=False)
    check(handle, sample.found)


def test_cli_json_output_keeps_the_keys_of_older_releases(start_group: Start, tmp_path: Path) -> None:
    start_group(rayraft.KeyValue, "told").put("a", 1)
    file = tmp_path / "told.backup"
    commands = {"status": ["told"], "backup": ["told", file], "backup-info": [file]}
    for path in HERE.glob("*/json-output.json"):
        for command, old in json.loads(path.read_text()).items():
            result = CliRunner().invoke(app, [command, *map(str, commands[command]), "--json"])
            assert result.exit_code == 0, result.output
            assert_has(keys_of(json.loads(result.output)), old, f"rayraft {command} --json")


def assert_has(new: Any, old: Any, where: str) -> None:
    for name, inner in (old or {}).items():
        assert name in new, f"programs read {name!r} in the output of `{where}` (docs/operations/upgrades.md)"
        assert_has(new[name], inner, where)

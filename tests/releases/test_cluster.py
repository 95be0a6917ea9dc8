"""Use the data of an older release as a user does: with `rayraft.start` and `rayraft.restore`."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.ray.flows import resume_workers
from tests.releases.calls import HERE, keys_of, shown
from tests.releases.support import Sample, samples, settings_for, users_code

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
IN_EVERY_RUN = {"d27a0d8/members": pytest.mark.ci, "d27a0d8/shop-snapshot": pytest.mark.smoke}


def chosen() -> list[Any]:
    """Return all groups, most of them for slow runs only: `test_data` opens their nodes without Ray."""
    return [
        pytest.param(*each.values, id=each.id, marks=[*each.marks, IN_EVERY_RUN.get(each.id, pytest.mark.slow)])
        for each in samples()
    ]


def check(handle: rayraft.Handle, found: dict[str, Any]) -> None:
    for method, args, answer in found["answers"]:
        assert shown(getattr(handle, method)(*args)) == answer


@pytest.mark.parametrize("sample", chosen())
def test_group_stored_by_an_older_release_starts(
    sample: Sample, start_group: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cls, args, kwargs = users_code(sample, monkeypatch)
    found, data_dir = sample.found, sample.unpack(tmp_path)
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
        assert name in new, f"programs read {name!r} in the output of `{where}` (docs/reference/compatibility.md)"
        assert_has(new[name], inner, where)

"""`rayraft restart` reads its runtime environment from a file."""

import contextlib
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft import cli
from tests.cli.support import invoke

GREEN = {"env_vars": {"TEAM": "green \U0001f7e2"}}


@pytest.fixture
def applied(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return the runtime environments with which the command has connected."""
    found: list[Any] = []

    def session(address: str | None, *, local: bool, runtime_env: Any) -> Any:
        found.append(runtime_env)
        return contextlib.nullcontext()

    monkeypatch.setattr(cli.operations, "ray_session", session)
    monkeypatch.setattr(cli.operations, "find_object", lambda name: SimpleNamespace(restart_nodes=lambda **_: None))
    return found


def restart(directory: Path, text: str) -> Any:
    (directory / "env").write_text(text, encoding="utf-8")
    return invoke("restart", "kv", "--runtime-env", str(directory / "env"))


@pytest.mark.parametrize(
    ("text", "environment"),
    [
        ("{}", {}),
        ("env_vars: {A: b}", {"env_vars": {"A": "b"}}),
        (json.dumps(GREEN, indent="\t"), GREEN),
        ("\ufeff" + json.dumps(GREEN), GREEN),
    ],
)
def test_json_and_yaml_are_applied(applied: list[Any], tmp_path: Path, text: str, environment: Any) -> None:
    result = restart(tmp_path, text)
    assert (result.exit_code, result.stdout, applied) == (0, "restarted every node of kv\n", [environment])


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "sets nothing"),
        ("# a comment\n", "sets nothing"),
        ("env_vars:\n", "sets nothing"),
        ("runtime_env:\n  env_vars: {A: b}", "would ignore 'runtime_env'"),
        ("env_vars: {A: b}\npips: [numpy]", "would ignore 'pips'"),
        ("[]", "must be a dictionary"),
        ("a: [", "not a valid runtime environment"),
    ],
)
def test_file_that_would_lose_settings_is_refused(applied: list[Any], tmp_path: Path, text: str, reason: str) -> None:
    result = restart(tmp_path, text)
    assert (result.exit_code, applied) == (2, [])
    assert reason in result.stderr


def test_key_of_a_plugin_is_accepted(applied: list[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_RUNTIME_ENV_PLUGINS", '[{"class": "site.Secrets"}]')
    assert (restart(tmp_path, "secrets: vault").exit_code, applied) == (0, [{"secrets": "vault"}])

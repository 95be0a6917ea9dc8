"""`rayraft restart` reads its runtime environment from a file."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from rayraft import cli
from tests.cli.support import invoke
from tests.cli.support import no_ray as no_ray


@pytest.mark.usefixtures("no_ray")
@pytest.mark.parametrize(
    ("text", "warns"), [("", True), ("# a comment\n", True), ("{}", False), ("env_vars: {A: b}", False)]
)
def test_empty_runtime_env_file_works_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str, warns: bool
) -> None:
    monkeypatch.setattr(cli.operations, "find_object", lambda name: SimpleNamespace(restart_nodes=lambda **_: None))
    file = tmp_path / "env.yaml"
    file.write_text(text)
    result = invoke("restart", "kv", "--runtime-env", str(file))
    assert (result.exit_code, result.stdout) == (0, "restarted every node of kv\n")
    assert (f"warning: {file} is empty" in result.stderr) is warns

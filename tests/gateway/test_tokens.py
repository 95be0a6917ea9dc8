"""A client's tokens: files, encodings and rotation."""

import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.gateway.tokens import Credentials, key_of, read_tokens
from rayraft.gateway.url import GatewayAddress
from tests.gateway.support import TOKEN, Served
from tests.support import until

NEW = f"new-{TOKEN}"
TEXT = "# geändert\r\none \r\n\r\ntwo\r\n"


def rotate(served: Served) -> None:
    served.token_file.write_text(NEW)
    served.gateway.maintain()


def test_a_client_tries_each_of_its_tokens(served: Served) -> None:
    kv = served.connect(token=f"revoked\n{TOKEN}\n{NEW}\n")
    rotate(served)
    assert kv.increment("n") == 1


def test_a_token_file_is_read_at_every_dial_and_may_be_missing_for_a_while(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (own := tmp_path / "own").write_text(TOKEN)
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        kv = served.connect(token=None, token_file="own")
    own.unlink()
    rotate(served)
    until(lambda: "cannot be read" in caplog.text)
    pending = kv.increment.remote("n")
    own.write_text(NEW, encoding="utf-8-sig")
    assert pending.result() == 1


@pytest.mark.long
def test_a_pickled_handle_reads_its_token_file_in_another_process(served: Served) -> None:
    data = pickle.dumps(served.connect(token=None, token_file=served.token_file))
    assert TOKEN.encode() not in data
    assert key_of(TOKEN) not in data
    rotate(served)
    code = "import pickle, sys; kv = pickle.load(sys.stdin.buffer); kv.put('a', kv.cluster.status()[1])"
    subprocess.run([sys.executable, "-c", code], input=data, check=True)
    assert served.kv.get("a") == "kv"


def test_a_passed_handle_falls_back_to_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = GatewayAddress("localhost", token_file=str(tmp_path / "token"), ca_file=str(tmp_path / "ca"))
    with pytest.raises(rayraft.BadConfiguration, match="does not exist here"):
        Credentials.for_passed_handle(address, None)
    monkeypatch.setenv("RAYRAFT_TOKEN", TOKEN)
    assert Credentials.for_passed_handle(address, None) == Credentials.of(TOKEN)
    (tmp_path / "token").write_text(NEW)
    assert Credentials.for_passed_handle(address, None).current_keys() == (key_of(TOKEN), key_of(NEW))


def test_an_address_without_paths_keeps_the_pickle_that_workflows_have_hashed() -> None:
    assert [*GatewayAddress("localhost").__reduce__()[1][1]] == ["host", "port", "fingerprint", "server_name"]


def test_a_pipe_is_read_only_once() -> None:
    reader, writer = os.pipe()
    with open(writer, "w") as file:
        file.write(TOKEN)
    with open(reader):
        assert Credentials.of(token_file=f"/dev/fd/{reader}").current_keys() == (key_of(TOKEN),)


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        f"\ufeff# 上海\n{TEXT}".encode(),
        "\ufeffone\r\n\ufeff# joined\r\ntwo\r\n\x1a".encode(),
    ],
)
def test_token_files_from_windows(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "token").write_bytes(data)
    assert read_tokens(tmp_path / "token") == ["one", "two"]


@pytest.mark.parametrize(
    "data",
    [
        *(TEXT.encode(name) for name in ("cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        b"one\n" + "two\r\n".encode("utf-16-le"),
        "one\r\n".encode("utf-16") + b"two\r\n",
        b"first\n\0",
        b"first\n\xe4",
    ],
)
def test_undecodable_lines_never_become_tokens(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "token").write_bytes(data)
    with pytest.raises(rayraft.BadConfiguration, match=r"is not UTF-8 text .* Save it as UTF-8"):
        read_tokens(tmp_path / "token")


def test_colored_comment_never_becomes_a_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_bytes(b"\x1b[32m# comment")
    with pytest.raises(rayraft.BadConfiguration, match="escape sequences"):
        read_tokens(tmp_path / "token")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"token": TOKEN, "token_file": "token"}, "only one"),
        ({"token_file": TOKEN}, "cannot be read"),
        ({"token_file": 3}, "must be a path"),
        ({"token": Path("token")}, "as token_file"),
    ],
)
def test_misplaced_tokens_are_explained_and_not_echoed(served: Served, options: dict[str, Any], message: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=message) as raised:
        rayraft.connect(served.url(), **options)
    assert TOKEN not in str(raised.value)


@pytest.mark.parametrize("uses_file", [False, True])
def test_a_handle_pickled_after_a_rotation_avoids_the_revoked_connection(served: Served, uses_file: bool) -> None:
    old = pickle.loads(pickle.dumps(served.connect()))
    assert old.increment("n") == 1
    rotate(served)
    new = served.connect(token=None, token_file=served.token_file) if uses_file else served.connect(token=NEW)
    assert pickle.loads(pickle.dumps(new)).increment("n") == 2


def test_a_passed_token_file_is_used_although_the_process_knows_only_a_revoked_token(served: Served) -> None:
    data = pickle.dumps(served.connect(token=None, token_file=served.token_file))
    old = pickle.loads(pickle.dumps(served.connect()))
    assert old.increment("n") == 1
    rotate(served)
    assert pickle.loads(data).increment("n") == 2

"""Tokens: the secrets that admit a client to a gateway. Only the key derived from a token is kept."""

from __future__ import annotations

import hashlib
import logging
import os
import secrets
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from rayraft.errors import BadConfiguration

log = logging.getLogger("rayraft")
TOKEN_VARIABLE: Final = "RAYRAFT_TOKEN"
CA_FILE_VARIABLE: Final = "RAYRAFT_CA_FILE"
MAX_TOKEN_FILE_BYTES: Final = 1 << 20
MIN_STRONG_TOKEN_LENGTH: Final = 16
NEW_TOKEN_COMMAND: Final = "openssl rand -hex 32"


def new_token() -> str:
    return secrets.token_hex(32)


def key_of(token: str) -> bytes:
    """Return the handshake key. Surrounding whitespace is ignored, because a token is often read from a file."""
    return hashlib.sha256(b"rayraft gateway\0" + token.strip().encode(errors="surrogatepass")).digest()


def parse_tokens(text: str) -> list[str]:
    """Return the tokens in the text of a token file: one per line, except for blank lines and comments."""
    lines = (line.strip() for line in text.removeprefix("\ufeff").splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def read_tokens(path: str | os.PathLike[str]) -> list[str]:
    """Return the tokens in a file, of which there is at least one. Raise BadConfiguration."""
    name = repr(str(path))
    try:
        with Path(path).expanduser().open("rb") as file:
            data = file.read(MAX_TOKEN_FILE_BYTES + 1)
        if len(data) > MAX_TOKEN_FILE_BYTES:
            problem = f"{name} is larger than {MAX_TOKEN_FILE_BYTES >> 20} MiB"
        elif tokens := parse_tokens(data.decode("utf-16" if data.startswith(b"\xff\xfe") else "utf-8")):
            return tokens
        else:
            problem = f"{name} contains no token"
    except OSError as error:
        # A name that is not a file may be a token that was passed by mistake.
        problem = f"{name if os.path.lexists(path) or os.sep in name else 'given'} cannot be read ({error.strerror})"
    except UnicodeDecodeError:
        problem = f"{name} is not text"
    raise BadConfiguration(
        f"the token file {problem}. It must hold one token per line. Create one with `{NEW_TOKEN_COMMAND} > FILE`"
    )


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a client needs for a gateway besides its address."""

    key: bytes = field(repr=False)
    ca_file: str = ""

    @classmethod
    def of(cls, token: object = None, ca_file: str | os.PathLike[str] | None = None) -> Credentials:
        """Use the environment for arguments that are None. Raise BadConfiguration."""
        token = os.environ.get(TOKEN_VARIABLE, "") if token is None else token
        token = token.decode(errors="replace") if isinstance(token, bytes) else token
        if not isinstance(token, str):
            raise BadConfiguration(f"token must be a string, not {type(token).__name__}. Read it from its file first")
        if not (tokens := parse_tokens(token)):
            raise BadConfiguration(f"a gateway requires a token. Pass token=..., or set {TOKEN_VARIABLE}")
        ca_file = os.environ.get(CA_FILE_VARIABLE) if ca_file is None else ca_file
        return cls(key_of(tokens[0]), str(Path(ca_file).expanduser().absolute()) if ca_file else "")


class TokenSet:
    """The keys that a gateway accepts. A file is read again by `reload`, so that tokens rotate without a restart."""

    def __init__(self, tokens: Collection[str] = (), path: Path | None = None) -> None:
        """Raise BadConfiguration."""
        tokens = tokens if path is None else read_tokens(path)
        if any(len(token) < MIN_STRONG_TOKEN_LENGTH for token in tokens):
            log.warning(
                "a token is shorter than %d characters, so it may be guessed. Create one with `%s`",
                MIN_STRONG_TOKEN_LENGTH,
                NEW_TOKEN_COMMAND,
            )
        self.path, self.keys = path, frozenset(map(key_of, tokens))

    def reload(self) -> frozenset[bytes]:
        """Return the current keys. There are none while the file is empty or unreadable."""
        if self.path is not None:
            try:
                self.keys = frozenset(map(key_of, read_tokens(self.path)))
            except BadConfiguration as error:
                if self.keys:
                    log.error("the gateway admits no client until this is fixed: %s", error)
                self.keys = frozenset()
        return self.keys

"""Tokens: the secrets that admit a client to a gateway. Only the key derived from a token is kept."""

import hashlib
import logging
import os
import secrets
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, cast

from rayraft.errors import BadConfiguration
from rayraft.gateway.url import GatewayAddress
from rayraft.util.text import decode_text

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
    lines = (line.strip("\ufeff\x1a").strip() for line in text.splitlines())  # joined files have BOMs and a Ctrl-Z
    return [line for line in lines if line and not line.startswith("#")]


def read_tokens(path: str | os.PathLike[str]) -> list[str]:
    """Return the tokens in a file, of which there is at least one. Raise BadConfiguration."""
    name = repr(str(path))
    try:
        with Path(path).expanduser().open("rb") as file:
            data = file.read(MAX_TOKEN_FILE_BYTES + 1)
    except OSError as error:
        # A name that is not a file may be a token that was passed by mistake.
        shown = name if os.path.lexists(path) or os.sep in name else "given"
        raise _bad_token_file(f"{shown} cannot be read ({error.strerror})") from None
    if len(data) > MAX_TOKEN_FILE_BYTES:
        raise _bad_token_file(f"{name} is larger than {MAX_TOKEN_FILE_BYTES >> 20} MiB")
    tokens = parse_tokens(decode_text(data, f"the token file {name}"))
    if not tokens:
        raise _bad_token_file(f"{name} contains no token")
    if any("\x1b" in token for token in tokens):  # a colored comment would become a token that anyone can guess
        raise _bad_token_file(f"{name} contains a terminal's escape sequences")
    return tokens


def _bad_token_file(problem: str) -> BadConfiguration:
    return BadConfiguration(
        f"the token file {problem}. It must hold one token per line. Create one with `{NEW_TOKEN_COMMAND} > FILE`"
    )


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a client needs for a gateway besides its address."""

    keys: tuple[bytes, ...] = field(repr=False)
    ca_file: str = ""
    token_file: str = ""

    @classmethod
    def of(cls, token: object = None, ca_file: object = None, token_file: object = None) -> Credentials:
        """Use the environment for arguments that are None. Raise BadConfiguration."""
        ca_path = _absolute_path("ca_file", os.environ.get(CA_FILE_VARIABLE) if ca_file is None else ca_file)
        if token_file is not None:
            if token is not None:
                raise BadConfiguration("both token and token_file were given. Pass only one of them")
            path = _absolute_path("token_file", token_file)
            keys = _keys_of(read_tokens(cast("str", token_file)))
            # A pipe, as from the shell's <(...), can be read only once.
            return cls((), ca_path, path) if os.path.isfile(path) else cls(keys, ca_path)
        token = os.environ.get(TOKEN_VARIABLE, "") if token is None else token
        token = decode_text(token, "the token") if isinstance(token, bytes) else token
        if not isinstance(token, str):
            raise BadConfiguration(f"token must be a string, not {type(token).__name__}. Pass a path as token_file=...")
        if not (tokens := parse_tokens(token)):
            raise BadConfiguration(f"a gateway requires a token. Pass token=..., or set {TOKEN_VARIABLE}")
        return cls(_keys_of(tokens), ca_path)

    @classmethod
    def for_passed_handle(cls, address: GatewayAddress, known: Credentials | None) -> Credentials:
        """Add the handle's files, if they exist here, to ``known`` or else the environment. Raise BadConfiguration."""
        if known is not None and (known.token_file or not address.token_file):
            return known
        token_file, ca_file = (path if os.path.isfile(path) else "" for path in (address.token_file, address.ca_file))
        own = known or cls(
            _keys_of(parse_tokens(os.environ.get(TOKEN_VARIABLE, ""))),
            _absolute_path("ca_file", os.environ.get(CA_FILE_VARIABLE) or ca_file),
        )
        if not (own.keys or token_file):
            missing = f", and its token file {address.token_file!r} does not exist here" if address.token_file else ""
            raise BadConfiguration(
                f"this handle uses the gateway at {address}, but its token is not passed along with it{missing}. Set "
                f"{TOKEN_VARIABLE} in this process, or first call rayraft.connect({address.url('NAME')!r}, token=...)"
            )
        return replace(own, token_file=token_file)

    def attach_paths(self, address: GatewayAddress) -> GatewayAddress:
        """Return the address to pickle with a handle."""
        return replace(address, token_file=self.token_file, ca_file=self.ca_file) if self.token_file else address

    def current_keys(self) -> tuple[bytes, ...]:
        """Return the keys to try, in order. Raise BadConfiguration if there is none."""
        try:
            return self.keys + _keys_of(read_tokens(self.token_file) if self.token_file else ())
        except BadConfiguration:
            if not self.keys:
                raise
            return self.keys


def _keys_of(tokens: Collection[str]) -> tuple[bytes, ...]:
    return tuple(dict.fromkeys(map(key_of, tokens)))


def _absolute_path(parameter: str, path: object) -> str:
    """Links stay unresolved, because Kubernetes updates a Secret by replacing one."""
    if path is not None and not isinstance(path, str | os.PathLike):
        raise BadConfiguration(f"{parameter} must be a path, not {type(path).__name__}. Pass the name of the file")
    return str(Path(path).expanduser().absolute()) if path else ""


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

"""Gateway URLs: ``rayraft://HOST:PORT/NAME``."""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from rayraft.errors import BadConfiguration
from rayraft.versions import between_versions

SCHEME: Final = "rayraft"
DEFAULT_PORT: Final = 7450
_OPTIONS: Final = "fingerprint", "server_name"
_FINGERPRINT_PATTERN: Final = re.compile(r"sha256:[0-9a-f]{64}")
_HOST_PATTERN: Final = re.compile(r"[\w:%-]{1,63}(\.[\w:%-]{1,63})*\.?")
_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_.-]{1,100}(#\d{1,4})?")


@between_versions
@dataclass(frozen=True, slots=True)
class GatewayAddress:
    """Where a gateway listens, and how to recognize its certificate. It holds no secret."""

    host: str
    port: int = DEFAULT_PORT
    fingerprint: str = ""  # of the only certificate to accept
    server_name: str = ""  # the name in the certificate, if it differs from ``host``
    # The paths that the handle was connected with, for a process that unpickles it.
    token_file: str = field(default="", compare=False, repr=False)
    ca_file: str = field(default="", compare=False, repr=False)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def url(self, name: str) -> str:
        query = urlencode({option: value for option in _OPTIONS if (value := getattr(self, option))}, safe=":")
        return f"{SCHEME}://{self}/{name}{query and '?'}{query}"


def is_url(text: object) -> bool:
    """Return whether ``text`` is meant as a URL. A group name cannot contain a slash."""
    return isinstance(text, str) and "://" in text


def parse_url(url: str) -> tuple[GatewayAddress, str]:
    """Return the gateway's address and the group's name. Raise BadConfiguration.

    Messages quote only parts of the URL, because a user may have put a token into it.
    """
    try:
        parts = urlsplit(url.strip(), allow_fragments=False)  # a shard's name contains #
        host, port = parts.hostname or "", DEFAULT_PORT if parts.port is None else parts.port
    except ValueError:
        raise _url_error("has an invalid host or port") from None
    options, name = dict(parse_qsl(parts.query, keep_blank_values=True)), unquote(parts.path).strip("/")
    if parts.scheme != SCHEME:
        raise _url_error(f"starts with {parts.scheme}://")
    if "@" in parts.netloc or options.keys() - {*_OPTIONS}:
        raise _url_error(
            f"has a user name, or an option other than {' and '.join(_OPTIONS)}",
            ", and pass the token as token=... or in RAYRAFT_TOKEN",
        )
    if not (port and _HOST_PATTERN.fullmatch(host) and _HOST_PATTERN.fullmatch(options.get("server_name", host))):
        raise _url_error("has an invalid host or port")
    if not _NAME_PATTERN.fullmatch(name):
        raise _url_error("has no valid group name", ", where NAME is 1 to 100 letters, digits, '_', '.' or '-'")
    if "fingerprint" in options:  # OpenSSL prints capitals and colons
        algorithm, _, digits = options["fingerprint"].lower().partition(":")
        options["fingerprint"] = f"{algorithm}:{digits.replace(':', '')}"
        if not _FINGERPRINT_PATTERN.fullmatch(options["fingerprint"]):
            raise _url_error("has an invalid fingerprint", "?fingerprint=sha256:HEX, with 64 hexadecimal digits")
    return GatewayAddress(host, port, **options), name


def _url_error(problem: str, advice: str = "") -> BadConfiguration:
    return BadConfiguration(f"the URL {problem}. Use {SCHEME}://HOST:PORT/NAME{advice}")

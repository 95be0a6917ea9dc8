"""Connect a data command to its object: by name through Ray, or by URL through a gateway."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.connecting import connect
from rayraft.coordination.coordinator_check import check_coordinator, is_coordinator
from rayraft.errors import BadConfiguration
from rayraft.gateway.tokens import CA_FILE_VARIABLE, TOKEN_VARIABLE
from rayraft.gateway.url import is_url
from rayraft.util.portability import reject_on_windows

NameOrUrlArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="Name of the group, or a gateway URL: rayraft://HOST:PORT/NAME.")
]
TokenFileOption = Annotated[
    Path | None, typer.Option(metavar="FILE", help=f"For a URL, a file with the token. Default: {TOKEN_VARIABLE}.")
]
CaFileOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help=f"For a URL, the CA certificate of the gateway. Default: {CA_FILE_VARIABLE}."),
]


def uses_gateway(name: str, address: str | None, token_file: Path | None, ca_file: Path | None) -> bool:
    """Return whether ``name`` is a URL. Raise BadConfiguration if an option applies only to the other case."""
    if is_url(name) and address is not None:
        raise BadConfiguration("--address selects a Ray cluster, but a URL selects a gateway: omit --address")
    if not is_url(name) and (token_file is not None or ca_file is not None):
        raise BadConfiguration(
            f"--token-file and --ca-file apply to a gateway's URL, but {name!r} is a name: use "
            "rayraft://HOST:PORT/NAME, or omit them"
        )
    if not is_url(name):
        reject_on_windows(f"connecting by name ({name!r})")
    return is_url(name)


@contextlib.contextmanager
def connected(
    name: str, address: str | None, token_file: Path | None, ca_file: Path | None, timeout: float = DEFAULT_TIMEOUT_S
) -> Iterator[Handle]:
    """Yield a handle to the object. Ray is imported only for a plain name."""
    if uses_gateway(name, address, token_file, ca_file):
        with connect(name, timeout=timeout, token_file=token_file, ca_file=ca_file) as handle:
            yield handle
    else:
        from rayraft.ray.session import ray_session

        with ray_session(address, local=False):
            yield connect(name, timeout=timeout)


@contextlib.contextmanager
def connected_coordinator(
    name: str, address: str | None, token_file: Path | None, ca_file: Path | None
) -> Iterator[Handle]:
    """Like `connected`, for a command that needs a `rayraft.Coordinator`."""
    with connected(name, address, token_file, ca_file) as handle:
        if not is_coordinator(handle):
            raise BadConfiguration(
                f"{handle.name!r} has no locks, jobs or workflows: its object is not a rayraft.Coordinator. Pass the "
                "name of a coordinator, as shown by `rayraft list`"
            )
        yield check_coordinator(handle)

"""Connect a data command to its object: by name through Ray, or by URL through a gateway."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from rayraft.cli.common import RayAddressOption, argument, option
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.connecting import connect
from rayraft.coordination.coordinator_check import check_coordinator, is_coordinator
from rayraft.errors import BadConfiguration
from rayraft.gateway.tokens import CA_FILE_VARIABLE, TOKEN_VARIABLE
from rayraft.gateway.url import is_url
from rayraft.util.portability import reject_on_windows


@dataclass(frozen=True, slots=True)
class Target:
    """The parameters that say which object a command addresses. Raises BadConfiguration if they contradict."""

    name: Annotated[str, argument("NAME", "Name of the group, or a gateway URL: rayraft://HOST:PORT/NAME.")]
    address: RayAddressOption = None
    token_file: Annotated[
        Path | None, option("FILE", f"For a URL, a file with the token. Default: {TOKEN_VARIABLE}.")
    ] = None
    ca_file: Annotated[
        Path | None, option("FILE", f"For a URL, the CA certificate of the gateway. Default: {CA_FILE_VARIABLE}.")
    ] = None

    def __post_init__(self) -> None:
        if self.uses_gateway:
            if self.address is not None:
                raise BadConfiguration("--address selects a Ray cluster, but a URL selects a gateway: omit --address")
        elif self.token_file is not None or self.ca_file is not None:
            raise BadConfiguration(
                f"--token-file and --ca-file apply to a gateway's URL, but {self.name!r} is a name: use "
                "rayraft://HOST:PORT/NAME, or omit them"
            )
        else:
            reject_on_windows(f"connecting by name ({self.name!r})")

    @property
    def uses_gateway(self) -> bool:
        return is_url(self.name)


@contextlib.contextmanager
def connected(target: Target, timeout: float = DEFAULT_TIMEOUT_S) -> Iterator[Handle]:
    """Yield a handle to the object. Ray is imported only for a plain name."""
    if target.uses_gateway:
        with connect(target.name, timeout=timeout, token_file=target.token_file, ca_file=target.ca_file) as handle:
            yield handle
    else:
        from rayraft.ray.session import ray_session

        with ray_session(target.address, local=False):
            yield connect(target.name, timeout=timeout)


@contextlib.contextmanager
def connected_coordinator(target: Target) -> Iterator[Handle]:
    """Like `connected`, for a command that needs a `rayraft.Coordinator`."""
    with connected(target) as handle:
        if not is_coordinator(handle):
            raise BadConfiguration(
                f"{handle.name!r} has no locks, jobs or workflows: its object is not a rayraft.Coordinator. Pass the "
                "name of a coordinator, as shown by `rayraft list`"
            )
        yield check_coordinator(handle)

"""The `gateway` command: serve the groups of a Ray cluster to clients outside it."""

import contextlib
import os
import signal
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from rayraft.cli.common import HELP_PANEL_OPERATIONS, RayAddressOption, command, echo, flag, option, warn
from rayraft.errors import BadConfiguration
from rayraft.gateway.tokens import TOKEN_VARIABLE, TokenSet, new_token, parse_tokens
from rayraft.gateway.url import DEFAULT_PORT, GatewayAddress

if TYPE_CHECKING:
    from rayraft.gateway.server import GatewayConfig

_ANY_HOST = "0.0.0.0", "::"


@command(HELP_PANEL_OPERATIONS, exit_codes="0 on Ctrl-C or SIGTERM, 1 on failure, 2 on a usage error.")
def gateway(
    host: Annotated[str, option("ADDRESS", "Address to listen on. Any but loopback requires TLS.")] = "127.0.0.1",
    port: Annotated[int, option("PORT", "Port to listen on; 0 picks a free one.", min=0, max=65535)] = DEFAULT_PORT,
    token_file: Annotated[
        Path | None,
        option(
            "FILE",
            "Valid tokens, one per line; reloaded when it changes. Default: RAYRAFT_TOKEN, or a generated token.",
        ),
    ] = None,
    cert: Annotated[Path | None, option("FILE", "PEM certificate chain. Default: a self-signed certificate.")] = None,
    key: Annotated[Path | None, option("FILE", "PEM private key of --cert.")] = None,
    groups: Annotated[list[str] | None, option("NAMES", "Serve only these groups, separated by commas.")] = None,
    detach: Annotated[bool, flag("--detach", help="Run as an actor on this machine, which Ray restarts.")] = False,
    stop: Annotated[bool, flag("--stop", help="Stop the detached gateway on --port of this machine.")] = False,
    address: RayAddressOption = None,
) -> None:
    """Serve the groups of a Ray cluster to clients outside it.

    Clients connect to rayraft://HOST:PORT/NAME with a token, which permits running any code on the nodes. The gateway
    holds no state, so you can run several behind one address and stop any of them. Generated tokens and certificates
    are kept in ~/.local/state/rayraft/gateway.
    """
    if detach and (stop or not port):
        raise typer.BadParameter("--detach cannot be combined with --stop or --port 0")
    if key is not None and cert is None:
        raise typer.BadParameter("--key requires --cert")
    config = None if stop else _configure(host, port, token_file, cert, key, groups)

    from rayraft.gateway.actor import RayDirectory, raylet_address, start_detached, stop_detached, wait_while_ray_runs
    from rayraft.gateway.server import Gateway
    from rayraft.ray.private import is_ray_client
    from rayraft.ray.session import ray_session

    with ray_session(address, local=False, starts_actors=detach):
        if is_ray_client():
            raise BadConfiguration(
                "a gateway cannot use Ray Client (ray://). Run it on a machine of the cluster, with --address HOST:PORT"
            )
        for name in sorted(config.groups - RayDirectory().names() if config and config.groups else ()):
            warn(f"--groups names {name!r}, which is not running yet")
        if config is None:
            stop_detached(port)
            echo(f"Stopped the gateway on port {port}")
        elif detach:
            start_detached(config)
            _print_instructions(config, port, cert, f"Stop it with `rayraft gateway --stop --port {port}`")
        else:
            raylet = raylet_address()
            with contextlib.closing(Gateway(config, RayDirectory())) as server, contextlib.suppress(KeyboardInterrupt):
                signal.signal(signal.SIGTERM, signal.default_int_handler)
                _print_instructions(config, server.port, cert, "Press Ctrl-C to stop it")
                wait_while_ray_runs(raylet, server.closed)


def _state_directory() -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state").absolute() / "rayraft/gateway"


def _configure(
    host: str, port: int, token_file: Path | None, cert: Path | None, key: Path | None, groups: list[str] | None
) -> GatewayConfig:
    from rayraft.gateway.certificates import ServerCertificate, create_private_file, self_signed_certificate
    from rayraft.gateway.server import GatewayConfig
    from rayraft.sharding.layout import check_group_name

    names = None if groups is None else frozenset(name.strip() for listed in groups for name in listed.split(","))
    for name in names or ():
        check_group_name(name)
    tokens = parse_tokens(os.environ.get(TOKEN_VARIABLE, ""))
    if token_file is None and not tokens:
        token_file = _state_directory() / "token"
        create_private_file(token_file, lambda: f"{new_token()}\n".encode())
    token_set = TokenSet(tokens, token_file and token_file.expanduser().absolute())
    if cert is None:
        certificate = self_signed_certificate(_state_directory() / "certificate.pem")
    else:
        certificate = ServerCertificate(cert.expanduser().absolute(), key and key.expanduser().absolute())
    return GatewayConfig(host, port, token_set, certificate, allows_plain=cert is None, groups=names)


def _print_instructions(config: GatewayConfig, port: int, cert: Path | None, how_to_stop: str) -> None:
    """Print a complete call of `rayraft.connect`. It names the token's file, because output ends up in logs."""
    assert config.certificate is not None
    host = socket.gethostname() if config.host in _ANY_HOST else config.host
    address = GatewayAddress(host, port, "" if cert else config.certificate.fingerprint)
    arguments = [f'"{address.url(min(config.groups or ["NAME"]))}"']
    if config.tokens.path is not None:
        arguments.append(f"token_file={str(config.tokens.path)!r}")
    if cert is not None:
        arguments.append('ca_file="ca.pem"')
    source = f"set {TOKEN_VARIABLE} on" if config.tokens.path is None else "copy the token file to"
    echo(
        f"The gateway is listening on {GatewayAddress(config.host, port)}. {how_to_stop}.\n"
        f"To connect, {source} the client and run:\n\n"
        f"    rayraft.connect({', '.join(arguments)})\n"
    )

"""The command `ui`: a page that shows the groups of a cluster live."""

from __future__ import annotations

import contextlib
import webbrowser
from typing import Annotated

import typer

from rayraft.cli.common import OPERATE, Address, command, flag
from rayraft.cli.ui.polling import PolledGroups
from rayraft.cli.ui.server import Server
from rayraft.errors import BadConfiguration
from rayraft.ray.session import ray_session


@command(OPERATE, exit_codes="0 after Ctrl-C, 1 when it failed, 2 for a wrong argument.")
def ui(
    port: Annotated[int, typer.Option(metavar="PORT", min=0, max=65535, help="0: any free one.")] = 7800,
    no_browser: Annotated[bool, flag("--no-browser", help="Only print the address.")] = False,
    read_only: Annotated[bool, flag("--read-only", help="Without the buttons that change something.")] = False,
    address: Address = None,
) -> None:
    """Show all groups in a browser, until Ctrl-C: nodes, rates, times, events, and who holds or waits for what.

    Its buttons try jobs again that have failed, or drop them. The page is served on this machine's loopback address,
    for all its users and nobody else. From another machine, forward the port: ssh -L 7800:localhost:7800 HOST
    """
    with ray_session(address, local=False):
        groups = PolledGroups()
        try:
            server = Server(port, groups.state, None if read_only else groups.change)
        except OSError as error:
            raise BadConfiguration(f"port {port} cannot be used ({error.strerror}): name another with --port") from None
        groups.start()
        typer.echo(f"{server.url}  (Ctrl-C ends it)")
        if not no_browser:
            webbrowser.open(server.url)
        try:
            with server, contextlib.suppress(KeyboardInterrupt):
                server.serve_forever()
        finally:
            groups.stop()

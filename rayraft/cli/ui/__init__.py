"""The `ui` command: a live web UI for all groups in a Ray cluster.

Start with `polling.py`, which builds the state that `server.py` serves and `page.html` renders.
"""

import contextlib
import tempfile
import webbrowser
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from rayraft.cli.common import HELP_PANEL_MONITORING, RayAddressOption, command, echo, flag
from rayraft.cli.ui.polling import ClusterPoller
from rayraft.cli.ui.server import Server
from rayraft.errors import BadConfiguration
from rayraft.ray.session import ray_session


@command(HELP_PANEL_MONITORING, exit_codes="0 on Ctrl-C, 1 on failure, 2 on a usage error.")
def ui(
    port: Annotated[
        int, typer.Option(metavar="PORT", min=0, max=65535, help="Port to listen on; 0 picks a free one.")
    ] = 7800,
    no_browser: Annotated[bool, flag("--no-browser", help="Print the URL without opening a browser.")] = False,
    read_only: Annotated[bool, flag("--read-only", help="Disable the buttons that change jobs and runs.")] = False,
    address: RayAddressOption = None,
) -> None:
    """Serve a live web UI for all groups until Ctrl-C.

    Shows nodes, throughput, latency, events, durable actors, locks, queues and workflow runs, and lets you retry or
    drop failed jobs, and retry or cancel runs. The server listens on the loopback address, and every request needs the
    key in the printed URL. From another machine, forward the port: ssh -L 7800:localhost:7800 HOST
    """
    with ray_session(address, local=False):
        groups = ClusterPoller()
        try:
            server = Server(port, groups.state, None if read_only else groups.apply_action, groups.answer_query)
        except OSError as error:
            raise BadConfiguration(
                f"cannot listen on port {port} ({error.strerror}): choose another with --port"
            ) from None
        groups.start()
        echo(f"{server.url}  (press Ctrl-C to stop)")
        browser = contextlib.nullcontext() if no_browser else _opened_in_browser(server.url)
        try:
            with server, browser, contextlib.suppress(KeyboardInterrupt):
                server.serve_forever()
        finally:
            groups.stop()


@contextlib.contextmanager
def _opened_in_browser(url: str) -> Iterator[None]:
    """Open ``url`` through a private file, because every user of the machine can read a browser's command line."""
    with tempfile.NamedTemporaryFile("w", prefix="rayraft-ui-", suffix=".html") as file:
        file.write(f'<meta http-equiv="refresh" content="0; url={url}"><a href="{url}">rayraft ui</a>')
        file.flush()
        webbrowser.open(Path(file.name).as_uri())
        yield

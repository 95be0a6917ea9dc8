"""The command `monitoring`: what an operator's Prometheus and Grafana need."""

from __future__ import annotations

import json
from importlib import resources
from pathlib import Path
from typing import Annotated

import typer

from rayraft.cli.common import OPERATE, command, flag
from rayraft.cli.monitoring.dashboard import grafana_page
from rayraft.errors import BadConfiguration

ALERTS, DASHBOARD = "rayraft-alerts.yml", "rayraft-grafana.json"


def alerts() -> str:
    """Return the alert rules for Prometheus, as a file that people can edit."""
    return (resources.files(__name__) / "alerts.yml").read_text()


@command(OPERATE)
def monitoring(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Where to write the files.")],
    replace: Annotated[bool, flag("--replace", help="Replace files that were edited.")] = False,
) -> None:
    """Write alert rules for Prometheus and a page for Grafana.

    They use the metrics that the nodes of all groups report through Ray.
    """
    files = {ALERTS: alerts(), DASHBOARD: json.dumps(grafana_page(), indent=1) + "\n"}
    for name, text in files.items():
        path = directory / name
        if path.exists() and not replace and path.read_text() != text:
            raise BadConfiguration(f"{path} is there with other content: use another directory, or --replace")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (directory / name).write_text(text)
    except OSError as error:
        raise BadConfiguration(f"{directory} cannot be written: {error.strerror}") from None
    typer.echo(f"{directory / ALERTS}: name it in prometheus.yml, under rule_files")
    typer.echo(f"{directory / DASHBOARD}: import it in Grafana")

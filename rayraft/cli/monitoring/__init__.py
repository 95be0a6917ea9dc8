"""The `monitoring` command, which writes configuration for Prometheus and Grafana.

Start with `alerts.yml`, the alert rules. `dashboard.py` builds the dashboard, and the command is below.
"""

import json
from importlib import resources
from pathlib import Path
from typing import Annotated

from rayraft.cli.common import HELP_PANEL_MONITORING, argument, command, echo, flag
from rayraft.cli.monitoring.dashboard import grafana_dashboard
from rayraft.errors import BadConfiguration

ALERTS, DASHBOARD = "rayraft-alerts.yml", "rayraft-grafana.json"


def alerts() -> str:
    """Return the Prometheus alert rules as editable YAML."""
    return (resources.files(__name__) / "alerts.yml").read_text()


@command(HELP_PANEL_MONITORING)
def monitoring(
    directory: Annotated[Path, argument("DIR", "Output directory.")],
    replace: Annotated[bool, flag("--replace", help="Overwrite files that have been edited.")] = False,
) -> None:
    """Write Prometheus alert rules and a Grafana dashboard.

    Both use the metrics that all nodes export through Ray.
    """
    files = {ALERTS: alerts(), DASHBOARD: json.dumps(grafana_dashboard(), indent=1) + "\n"}
    for name, text in files.items():
        path = directory / name
        if path.exists() and not replace and path.read_text() != text:
            raise BadConfiguration(
                f"{path} already exists with different content: choose another directory or pass --replace"
            )
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (directory / name).write_text(text)
    except OSError as error:
        raise BadConfiguration(f"cannot write to {directory}: {error.strerror}") from None
    echo(f"{directory / ALERTS}: add it to rule_files in prometheus.yml")
    echo(f"{directory / DASHBOARD}: import it into Grafana")

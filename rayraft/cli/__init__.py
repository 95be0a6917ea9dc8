"""The command line `rayraft`. Each module adds its commands to the application when it is imported."""

# In the order of --help.
from rayraft.cli import groups, top, ui, events, coordination, jobs, flows, operations  # noqa: F401, I001
from rayraft.cli import backup, repair, monitoring  # noqa: F401
from rayraft.cli.common import app

__all__ = ["app"]

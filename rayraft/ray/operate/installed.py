"""Detects machines whose rayraft installation differs from the driver's, and so cannot run its actors."""

from __future__ import annotations

from collections.abc import Iterable

import ray
from ray.exceptions import RayError

from rayraft.errors import WrongVersion
from rayraft.ray.machine_tasks import submit_on_machine
from rayraft.ray.placement import Place
from rayraft.versions import __version__

RESPONSE_TIMEOUT_SECONDS = 20.0


def check_installed(places: Iterable[Place]) -> None:
    """Raise WrongVersion if any of these machines has a different rayraft build. Unresponsive machines are skipped.

    This runs a task on each machine, so call it only to diagnose a failure.
    """
    ours = _installed()
    asked = {place: submit_on_machine(place, _installed) for place in set(places)}
    ray.wait(list(asked.values()), num_returns=len(asked), timeout=RESPONSE_TIMEOUT_SECONDS)
    for place, answer in asked.items():
        try:
            theirs = ray.get(answer, timeout=0)
        except RayError:
            ray.cancel(answer, force=True)
            continue
        if theirs[1:] != ours[1:]:
            raise WrongVersion(
                f"machine {place} has a different rayraft build than this driver: {_describe_build(*theirs)} there, "
                f"{_describe_build(*ours)} here. Install the same build on every machine in the Ray cluster "
                "(`pip install ...`) and restart Ray there, or run the driver with the build that the machines have"
            )


def _describe_build(folder: str, protocol: int, code: str) -> str:
    return f"version {__version__} with protocol {protocol} (code {code}, in {folder})"


def _installed() -> tuple[str, int, str]:
    """Return rayraft's path, protocol version and source hash. The hash catches changes between releases."""
    import hashlib
    from pathlib import Path

    import rayraft.ray.wire

    folder = Path(rayraft.__file__).parent
    code = hashlib.blake2b(digest_size=4)
    for file in sorted(folder.rglob("*.py")):
        code.update(file.read_bytes())
    return str(folder), rayraft.ray.wire.PROTOCOL_VERSION, code.hexdigest()


_installed.__module__ = "__main__"  # pickles the function by value, because the remote build may not define it

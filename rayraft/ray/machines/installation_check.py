"""Detects machines whose rayraft installation differs from the driver's, and so cannot run its actors."""

from collections.abc import Iterable

import ray
from ray.exceptions import GetTimeoutError, RayError

from rayraft.errors import WrongVersion
from rayraft.ray.admin.deadlines import independent_deadline, poll, seconds_left
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import Place
from rayraft.versions import __version__

MIN_RESPONSE_TIMEOUT_SECONDS = 20.0  # the failure to diagnose may have used up the deadline
POLL_SECONDS = 0.5


def check_installed(places: Iterable[Place]) -> None:
    """Raise WrongVersion if any of these machines has a different rayraft build.

    This runs a task on each machine, so call it only to diagnose a failure. It waits for a machine until the deadline,
    unless Ray reports that the machine is down or draining.
    """
    ours = _installed()
    pending = {place: submit_on_machine(place, _installed) for place in set(places)}
    with independent_deadline(max(seconds_left(), MIN_RESPONSE_TIMEOUT_SECONDS)):
        for _ in poll(pause=POLL_SECONDS):
            for place, task in list(pending.items()):
                try:
                    _check_same_build(place, ours, ray.get(task, timeout=0))
                except GetTimeoutError:
                    continue
                except RayError:  # the caller reports the original failure
                    pass
                del pending[place]
            if not any(map(accepts_tasks, pending)):
                break
    for task in pending.values():
        ray.cancel(task, force=True)


def accepts_tasks(place: Place) -> bool:
    """Return whether Ray can start a task or an actor at ``place``."""
    return any(machine.is_at(place) and not machine.is_draining for machine in alive_machines(place.key))


def _check_same_build(place: Place, ours: tuple[str, int, str], theirs: tuple[str, int, str]) -> None:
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

"""Find machines whose rayraft is another one than that of this program: they cannot run its actors."""

from __future__ import annotations

from collections.abc import Iterable

import ray
from ray.exceptions import RayError

from rayraft.errors import WrongVersion
from rayraft.ray.placement import Place
from rayraft.versions import __version__

ANSWER_SECONDS = 20.0


def check_installed(places: Iterable[Place]) -> None:
    """Raise WrongVersion if one of these machines has another rayraft. One that does not answer is passed over.

    This costs a task on each machine, so it is for when something has failed there.
    """
    ours = _installed()
    task = ray.remote(num_cpus=0, max_retries=0)(_installed)
    asked = {place: task.options(**place.options()).remote() for place in set(places)}
    ray.wait(list(asked.values()), num_returns=len(asked), timeout=ANSWER_SECONDS)
    for place, answer in asked.items():
        try:
            theirs = ray.get(answer, timeout=0)
        except RayError:
            ray.cancel(answer, force=True)
            continue
        if theirs[1:] != ours[1:]:
            raise WrongVersion(
                f"machine {place} has another rayraft than this program: {_text(*theirs)} there, {_text(*ours)} here. "
                "Install the same one on every machine of the Ray cluster (`pip install ...`) and start Ray there "
                "again, or run the program with the one that the machines have"
            )


def _text(folder: str, protocol: int, code: str) -> str:
    return f"version {__version__} with protocol {protocol} (code {code}, in {folder})"


def _installed() -> tuple[str, int, str]:
    """Return where rayraft is, its protocol, and a hash of its code: not every change has a version number."""
    import hashlib
    from pathlib import Path

    import rayraft.ray.wire

    folder = Path(rayraft.__file__).parent
    code = hashlib.blake2b(digest_size=4)
    for file in sorted(folder.rglob("*.py")):
        code.update(file.read_bytes())
    return str(folder), rayraft.ray.wire.PROTOCOL_VERSION, code.hexdigest()


_installed.__module__ = "__main__"  # so that the function itself is sent: the machine may have none of this name

"""Create the directories and group names of a run, and hand them to the janitors that remove them."""

import contextlib
import glob
import os
import secrets
import tempfile
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from rayraft.bench.cluster_janitor import ClusterJanitor, delete_on_other_machines
from rayraft.bench.load.bottleneck import warn
from rayraft.errors import BadConfiguration
from rayraft.lab.janitor import Janitor, delete_directories, missing_directories
from rayraft.ray.machines.placement import MACHINE_NAME_PLACEHOLDER

# Set on an emulated machine, whose janitors die with it. The host deletes the directories that carry this tag.
DIRECTORY_TAG_ENV_VAR: Final = "RAYRAFT_BENCH_DIRECTORY_TAG"
_janitor = ContextVar[Janitor | None]("janitor", default=None)
_cluster_janitor = ContextVar[ClusterJanitor | None]("cluster_janitor", default=None)


@contextlib.contextmanager
def local_cleanup() -> Iterator[Janitor]:
    """Share one janitor among the block's directories. It deletes what is left of them when the block ends."""
    with Janitor() as janitor, _janitor.set(janitor):
        yield janitor


@contextlib.contextmanager
def cluster_cleanup() -> Iterator[None]:
    """Remove what is left of the block's groups and directories from the Ray cluster when the block ends."""
    with contextlib.closing(ClusterJanitor()) as janitor, _cluster_janitor.set(janitor):
        yield


def temporary_group_name() -> str:
    """Return a new name for a group that must not outlive the run."""
    name = f"bench-{secrets.token_hex(4)}"
    if janitor := _cluster_janitor.get():
        janitor.shut_down(name)
    return name


def call_after_groups_end(function: Callable[[], object]) -> None:
    """Call ``function`` in the Ray cluster at the end of the run, if the cluster outlives the run."""
    if janitor := _cluster_janitor.get():
        janitor.call(function)


def directory_pattern(path: Path) -> str:
    """Return a glob pattern for a uniquely named data directory under any machine's name."""
    return glob.escape(str(path)).replace(MACHINE_NAME_PLACEHOLDER, "*")


@contextlib.contextmanager
def scratch_directory(parent: Path | None = None, *, keep: bool = False, create: bool = True) -> Iterator[Path]:
    """Yield a new directory in ``parent``, by default the temporary directory. Raises BadConfiguration.

    Without ``create``, it is left to other machines to create it.
    Unless ``keep`` is set, it is deleted from all machines, and so are the empty parents that were created for it here.
    """
    parent = parent or Path(tempfile.gettempdir())
    tag = "" if keep else os.environ.get(DIRECTORY_TAG_ENV_VAR, "")
    path = parent / f"rayraft-{tag}{secrets.token_hex(6)}"
    with contextlib.ExitStack() as stack:
        if not keep:
            pattern, created = directory_pattern(path), missing_directories(parent)
            created += [
                each for each in map(directory_pattern, path.parents) if each not in created and not glob.glob(each)
            ]
            janitor = _janitor.get() or stack.enter_context(Janitor())
            janitor.delete_if_empty(created)
            janitor.delete(pattern)
            if cluster_janitor := _cluster_janitor.get():
                cluster_janitor.delete(pattern, created)
            stack.callback(delete_on_other_machines, pattern)
            stack.callback(delete_directories, [pattern])  # now, because the next section needs the space
        else:
            warn(f"kept {path}", f"The data is kept in {path}.")
        try:
            if create:
                path.mkdir(mode=0o700, parents=True)
        except OSError as error:
            raise unwritable_error(parent, error.strerror or str(error)) from None
        yield path


def why_unwritable(parent: Path) -> str:
    """Return why this machine cannot create a directory in ``parent``, or "" if it can. Leave nothing behind."""
    existing = next(each for each in (parent, *parent.parents) if os.path.lexists(each))
    try:
        os.rmdir(tempfile.mkdtemp(dir=existing))  # permissions prove nothing for root
    except OSError as error:
        return error.strerror or str(error)
    return ""


def unwritable_error(parent: Path, reason: str) -> BadConfiguration:
    return BadConfiguration(f"cannot create a directory in {parent} on this machine ({reason}): choose a writable one")

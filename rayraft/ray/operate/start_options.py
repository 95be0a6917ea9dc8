"""The arguments of `start`, checked before any machine is asked and any node is started."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import cloudpickle

from rayraft.client.config import check_timeout
from rayraft.client.handle import DEFAULT_TIMEOUT_S
from rayraft.errors import BadConfiguration
from rayraft.machine.code.classes import attach_sources
from rayraft.machine.code.unpicklable import pickles, stays_behind
from rayraft.machine.marks import marked_methods
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.cluster import Cluster
from rayraft.ray.founding import describe, load_machine
from rayraft.ray.names import check_group_name
from rayraft.ray.operate.members import spec_like
from rayraft.ray.placement import Place, Placement, PlacementLike, placement_of
from rayraft.ray.settings import MAX_NODES, Settings, bad_size
from rayraft.ray.spec import NodeSpec
from rayraft.ray.survey import directory_of
from rayraft.storage.identity import IDENTITY_FILE, FoundingClass

Plant: TypeAlias = Callable[[Cluster, float], None]


@dataclass(frozen=True, slots=True)
class StartOptions:
    """The checked arguments of `start`, from which the `NodeSpec` of each node is made."""

    name: str
    nodes: int
    witnesses: int
    data_dir: str
    machine: bytes
    methods: Mapping[str, bool]
    founding: FoundingClass
    settings: Settings
    placement: Placement
    cls: type = object
    supervise: bool = False
    upgrade: bool | None = None
    timeout_s: float = DEFAULT_TIMEOUT_S
    start_timeout_s: float = 120.0
    plant: Plant | None = None  # gives new nodes their state, by a deadline (`restore`)
    pattern: NodeSpec | None = None  # a node of another group of the same object

    @classmethod
    def like(cls, pattern: NodeSpec, name: str, data_dir: str, configuration: Configuration) -> StartOptions:
        """Return what is wanted of another group of the same object."""
        machine, *_ = load_machine(pattern.machine)
        return cls(
            name=name,
            nodes=len(configuration.voters),
            witnesses=len(configuration.witnesses),
            data_dir=data_dir,
            machine=pattern.machine,
            methods={method: mark.is_command for method, mark in marked_methods(machine).items()},
            founding=describe(machine),
            settings=Settings(),
            placement=pattern.placement,
            pattern=pattern,
        )

    def spec(self, node: NodeId, home: Place) -> NodeSpec:
        if self.pattern is not None:
            pattern = replace(self.pattern, group=self.name, data_dir=self.data_dir, keep_class=False)
            return spec_like(pattern, node, home, None, NO_NODE)
        return NodeSpec(
            group=self.name,
            node_id=node,
            directory=directory_of(self.data_dir, home, node),
            machine=self.machine,
            config=self.settings.replica_config(node),
            fsync=self.settings.fsync,
            niceness=self.settings.niceness,
            links=self.settings.links and self.settings.channels,
            link_ports=self.settings.link_ports,
            home=home,
            placement=self.placement,
            data_dir=self.data_dir,
        )


def check_arguments(
    cls: type,
    name: str,
    nodes: int,
    witnesses: int,
    data_dir: str | Path,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    placement: PlacementLike,
    allow_colocated: bool,
    supervise: bool,
    settings: Settings | None,
    timeout_s: float,
    start_timeout_s: float,
    upgrade: bool | None = None,
    plant: Plant | None = None,
) -> StartOptions:
    """Check all that can be checked without asking a machine. Raises BadConfiguration."""
    settings = settings or Settings()
    if not isinstance(settings, Settings):
        raise BadConfiguration(f"settings must be made by rayraft.Settings(...), not {settings!r}")
    methods = {method: mark.is_command for method, mark in marked_methods(cls).items()}
    check_group_name(name)
    directory = _directory(data_dir)
    if not isinstance(nodes, int) or nodes not in range(1, MAX_NODES + 1):
        raise bad_size(nodes)
    check_timeout(timeout_s)
    if os.path.exists(directory / IDENTITY_FILE):  # False, too, if only the user that Ray runs as can look there
        raise BadConfiguration(
            f"{directory} is the directory of one node, and data_dir must be the one that contains those of all nodes: "
            f"pass data_dir={str(directory.parent)!r}"
        )
    if not 0 <= witnesses <= nodes // 2:
        raise BadConfiguration(
            f"witnesses must be 0 to {nodes // 2} of {nodes} nodes, not {witnesses!r}: a majority has to store the data"
        )
    settings.replica_config(1)
    return StartOptions(
        name=name,
        nodes=nodes,
        witnesses=witnesses,
        data_dir=str(directory),
        # With the text of the user's modules: the group keeps it, and applies its log by that.
        machine=attach_sources(_packed(cls, args, kwargs or {}), cls, tuple(args), dict(kwargs or {})),
        methods=methods,
        founding=describe(cls),
        settings=settings,
        placement=placement_of(placement, allow_colocated=allow_colocated),
        cls=cls,
        supervise=supervise,
        upgrade=upgrade,
        timeout_s=timeout_s,
        start_timeout_s=start_timeout_s,
        plant=plant,
    )


def _directory(data_dir: object) -> Path:
    if not isinstance(data_dir, (str, Path)) or re.match(r"\w+:/", str(data_dir)):  # a Path has only one slash there
        raise BadConfiguration(
            f"data_dir must be a directory on the disks of the machines where the nodes run, not {data_dir!r}: pass a "
            "path, as in data_dir='/var/lib/rayraft/kv'. Other storage is for the files of handle.cluster.backup(...)"
        )
    return Path(data_dir).expanduser().resolve()


def _packed(cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the pickled (class, args, kwargs) for the nodes. Raises BadConfiguration."""
    if not isinstance(args, Sequence) or isinstance(args, (str, bytes)) or not isinstance(kwargs, Mapping):
        raise BadConfiguration(
            f"args must be a list or tuple and kwargs a dictionary, not {args!r} and {kwargs!r}: one argument is "
            "args=(value,)"
        )
    try:
        data: bytes = cloudpickle.dumps((cls, tuple(args), dict(kwargs)))
    except Exception as error:
        parts = {"args": args, "kwargs": kwargs}
        at_fault = (name for name in parts if not pickles(parts[name]))
        what = next(at_fault, "") or stays_behind(cls) or f"{cls.__name__}, or what it uses,"
        raise BadConfiguration(
            f"{what} cannot be pickled, so it cannot be sent to the nodes ({error}): create what cannot be pickled in "
            "__init__, which runs on the nodes"
        ) from error
    return data

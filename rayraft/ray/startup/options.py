"""Validates the arguments of `start` before any machine is contacted or any node is started."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from msgspec import structs

from rayraft.archive.options import Archive, archive_settings, unnamed_settings
from rayraft.archive.restoring import RestorePoint
from rayraft.archive.urls import is_url
from rayraft.client.config import check_timeout
from rayraft.client.handle import DEFAULT_TIMEOUT_S
from rayraft.errors import BadConfiguration
from rayraft.machine.ambient.output import log_levels
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.archive_state import ArchiveSettings
from rayraft.machine.code.classes import attach_sources
from rayraft.machine.user_class import ray_remote_options, unwrap_user_class
from rayraft.raft.types import Configuration
from rayraft.ray.actor_options import choose_actor_options, placement_for
from rayraft.ray.admin.archive import archive_of_shard
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.constructor_arguments import pickle_initial_class
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, is_shard, shard_name
from rayraft.ray.machines.placement import Placement
from rayraft.ray.settings import MAX_NODES, Settings, invalid_group_size_error
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup.initial_class import describe_class
from rayraft.sharding.layout import check_group_name
from rayraft.storage.guards.identity import IDENTITY_FILE, FoundingClass, cluster_creation_time, new_cluster_id


@dataclass(frozen=True, slots=True)
class StartOptions:
    """The validated arguments of `start`."""

    spec_template: NodeSpec  # shared by all nodes, except for the ID, machine and directory
    cls: type
    class_description: FoundingClass  # describes ``cls``
    nodes: int
    witnesses: int
    settings: Settings = field(default_factory=Settings)
    supervise: bool = False
    timeout_s: float = DEFAULT_TIMEOUT_S
    start_timeout_s: float = 120.0
    upgrade: bool | None = None
    create: bool = True  # whether the group may be bootstrapped
    is_listed: bool = False  # a complete manifest lists this shard, so it has held data
    # Seeds new nodes with their initial state, and returns the point if that came from an archive.
    seed_disks: Callable[[Cluster], RestorePoint | None] | None = None
    backup_class: bytes = b""  # the initial class of the backup that seeds them, which they run instead of ``cls``
    archive: ArchiveSettings | None = None  # None keeps the group's archive, if it has one
    unnamed_settings: frozenset[str] = frozenset()  # the fields of ``archive`` that only hold defaults
    stop_archiving: bool = False
    takeover: bool = False
    restore_from: str | None = None  # an archive to clone into a new group
    restore_at: float | None = None
    cluster_id: str = ""  # the ID for a restored group
    ancestors: tuple[str, ...] = ()  # the cluster IDs of the groups that the backup or the archive descends from
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    allow_changed_args: bool = False
    allow_ephemeral: bool = False
    replaces_actor_options: bool = False  # the caller has passed ``ray_actor_options``

    @property
    def name(self) -> str:
        return self.spec_template.group

    @property
    def data_dir(self) -> str:
        return self.spec_template.data_dir

    @property
    def object_data_dir(self) -> str:
        """The ``data_dir`` that the caller has passed, which holds all shards."""
        return str(Path(self.data_dir).parent) if is_shard(self.name) else self.data_dir

    @property
    def is_restore(self) -> bool:
        """Whether this is a call of `restore`. An archive that `start` takes over also gets ``seed_disks``, later."""
        return self.seed_disks is not None or self.restore_from is not None

    @property
    def initial_configuration(self) -> Configuration:
        voters = tuple(range(1, self.nodes + 1))
        return Configuration(voters=voters, witnesses=voters[self.nodes - self.witnesses :])

    def with_template(self, **changes: Any) -> StartOptions:
        return replace(self, spec_template=replace(self.spec_template, **changes))

    def with_actor_options(self, options: Mapping[str, Any], version: int) -> StartOptions:
        placement = placement_for(self.spec_template.placement, options)
        return self.with_template(actor_options=options, actor_options_version=version, placement=placement)

    def with_stored_actor_options(self, stored: Mapping[str, Any], version: int) -> StartOptions:
        """Return the options for a group that has these actor options. Only ``ray_actor_options`` replaces them."""
        chosen = self.spec_template.actor_options if self.replaces_actor_options else stored
        return self.with_actor_options(chosen, version + (chosen != stored))

    def for_shard(self, number: int) -> StartOptions:
        """Return the options for one shard of this object."""
        suffix = f"/{SHARD_DIRECTORY_PREFIX}{number}"
        return replace(
            self.with_template(group=shard_name(self.name, number), data_dir=self.data_dir + suffix),
            archive=self.archive and archive_of_shard(self.archive, number),
            restore_from=self.restore_from and self.restore_from + suffix,
            cluster_id=self.cluster_id and new_cluster_id(cluster_creation_time(self.cluster_id)),
        )

    def with_archive(self, archive: str | Path | Archive | Literal[False] | None) -> StartOptions:
        """Raises BadConfiguration."""
        if archive is None or archive is False:
            return replace(self, stop_archiving=archive is False)
        settings = archive_settings(archive)
        if not is_url(settings.url) and Path(settings.url).resolve().is_relative_to(self.data_dir):
            raise BadConfiguration(
                f"the archive {settings.url} is inside data_dir, so it would be lost with the disks. Use object "
                "storage, or a directory on a shared file system"
            )
        return replace(self, archive=settings, unnamed_settings=unnamed_settings(archive))

    def inheriting(self, current: ArchiveSettings) -> StartOptions:
        """Return these options with the values of ``current`` for the archive settings that were not named."""
        kept = {name: getattr(current, name) for name in self.unnamed_settings}
        return replace(self, archive=self.archive and structs.replace(self.archive, **kept))


def check_arguments(
    cls: Any,
    name: str,
    nodes: int,
    witnesses: int,
    data_dir: str | Path,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    placement: Placement,
    settings: Settings | None,
    timeout_s: float,
    ray_actor_options: Mapping[str, Any] | None = None,
) -> StartOptions:
    """Validate everything that can be checked without contacting a machine. Raises BadConfiguration."""
    settings = settings or Settings()
    if not isinstance(settings, Settings):
        raise BadConfiguration(f"settings must be a rayraft.Settings instance, not {settings!r}")
    given, cls = cls, unwrap_user_class(cls)
    marked_methods(cls)
    actor_options = choose_actor_options(ray_remote_options(given), ray_actor_options)
    check_group_name(name)
    directory = resolve_data_dir(data_dir)
    if not isinstance(nodes, int) or nodes not in range(1, MAX_NODES + 1):
        raise invalid_group_size_error(nodes)
    check_timeout(timeout_s)
    if os.path.exists(directory / IDENTITY_FILE):  # also False if only Ray's user can read the directory
        raise BadConfiguration(
            f"{directory} is the directory of a single node, but data_dir must be the parent of all node "
            f"directories: pass data_dir={str(directory.parent)!r}"
        )
    if not 0 <= witnesses <= nodes // 2:
        raise BadConfiguration(
            f"witnesses must be 0 to {nodes // 2} for {nodes} nodes, not {witnesses!r}: a majority must store the data"
        )
    template = NodeSpec(
        group=name,
        node_id=1,
        directory="",
        config=settings.replica_config(1),
        # Include the source of the user's modules: the group stores it and uses it to apply its log.
        machine=attach_sources(pickle_initial_class(cls, args, kwargs or {}), cls, tuple(args), dict(kwargs or {})),
        fsync=settings.fsync,
        niceness=settings.niceness,
        links=settings.links and settings.channels,
        link_ports=settings.link_ports,
        placement=placement,
        data_dir=str(directory),
        log_levels=log_levels(),
    )
    options = StartOptions(template, cls, describe_class(cls), nodes, witnesses, settings, timeout_s=timeout_s)
    options = replace(options, replaces_actor_options=ray_actor_options is not None)
    return options.with_actor_options(actor_options, 1 if actor_options else 0)


def resolve_data_dir(data_dir: object) -> Path:
    if not isinstance(data_dir, (str, Path)) or re.match(r"\w+:/", str(data_dir)):  # Path collapses "://" to ":/"
        raise BadConfiguration(
            f"data_dir must be a directory on the disks of the machines that run the nodes, not {data_dir!r}: pass a "
            "path, such as data_dir='/var/lib/rayraft/kv'. To also keep the data in object storage, pass "
            "the URL as archive="
        )
    return Path(data_dir).expanduser().resolve()

"""What a pickled handle knows of its group."""

import pickle
from dataclasses import dataclass, field, replace
from importlib import import_module
from multiprocessing.reduction import ForkingPickler
from typing import Any

import ray

from rayraft.client.config import ClientConfig
from rayraft.client.handle import ClientProvider
from rayraft.formats.stored_names import pickled_under_stored_name
from rayraft.machine.pickling.arguments import SealedArguments
from rayraft.ray.client.sharing import shared_client_provider
from rayraft.ray.context import ray_is_up
from rayraft.ray.discovery.binding import Binding
from rayraft.ray.private import is_ray_client
from rayraft.ray.session import connect_to_ray, remember_parent_ray_address
from rayraft.versions import stored_with

# A pickled handle stores its cluster ID in ``sealed``, under a key that no method has. Stored handles have this form,
# and replicas that store a handle must agree on it during a rolling upgrade.
CLUSTER_ID_KEY = "#cluster"


@pickled_under_stored_name
@stored_with(4)
@dataclass(frozen=True, slots=True)
class Passed:
    """The group metadata in a handle passed from another process. It makes no calls until the handle is used."""

    name: str
    commands: frozenset[str]
    queries: frozenset[str]
    config: ClientConfig
    sealed: SealedArguments = field(default_factory=dict)

    def operator(self) -> Any:
        connect_to_ray(self.name)
        admin = import_module("rayraft.ray.admin.cluster")  # a process that only makes calls never loads it
        return admin.bound_cluster(self.name, Binding(self.name, self._cluster_id)).operator()

    @property
    def _cluster_id(self) -> str:
        """The ID that the handle is bound to. Empty in a handle that an older version stored."""
        return str(next(iter(self.sealed.get(CLUSTER_ID_KEY, ())), ""))

    def passed(self, config: ClientConfig) -> Passed:
        return replace(self, config=config)

    def access(self) -> ClientProvider:
        return shared_client_provider(self.name, self.config, self._cluster_id)


def _reduce_for_child(passed: Passed) -> tuple[Any, ...]:
    """Pickle a handle for a child process, with this Ray cluster's address. Stored handles must not include it."""
    address = ray.get_runtime_context().gcs_address if ray_is_up() and not is_ray_client() else ""
    return _from_parent, (pickle.dumps(passed), address)


def _from_parent(passed: bytes, address: str) -> Any:
    remember_parent_ray_address(address)
    return pickle.loads(passed)


ForkingPickler.register(Passed, _reduce_for_child)

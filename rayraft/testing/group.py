"""A sandbox group: the metadata that its handles need, and their clients."""

import secrets
import threading
from dataclasses import replace
from functools import cached_property
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

from rayraft.client import upgrading
from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, ClientProvider, Handle
from rayraft.errors import BadCall, ClientClosed, NoSuchGroup, RayraftError, StateDiverged
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.api.guards import call_metadata
from rayraft.machine.upgrade_report import UpgradeReport
from rayraft.machine.user_class import unwrap_user_class
from rayraft.testing.blueprint import Blueprint
from rayraft.testing.clock import SandboxClock
from rayraft.testing.node import SESSION_LIFETIME_SECONDS, LocalNode, replica_execution_context
from rayraft.testing.upgrading import SandboxTarget
from rayraft.testing.workers import LocalWorkers
from rayraft.util.locks import new_rlock
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds

SANDBOX_CLOSED_MESSAGE = "this handle's sandbox is closed: use a handle only in the test that started its object"
THREAD_EXIT_SECONDS = 5.0  # how long `close` waits for a client's thread, which may be running a test's callback
_open_groups: dict[str, LocalGroup] = {}  # by the key stored in pickled handles


class LocalGroup:
    """Implements `Group` for sandbox handles, including unpickled ones."""

    def __init__(self, name: str, blueprint: Blueprint, clock: SandboxClock, *, verify: bool) -> None:
        self.name, self.blueprint = name, blueprint
        self._verify = verify
        self._describe_class()
        self._clock = clock
        self.run_host = LocalWorkers(clock, self.connect)
        self._registry_key = secrets.token_hex(8)
        self._lock = new_rlock()
        self._clients: list[Client] = []
        # Weak, because a provider's mailbox polls for as long as it lives, and every run unpickles its own handle.
        self._client_providers: WeakKeyDictionary[ClientProvider, None] = WeakKeyDictionary()
        self.node = LocalNode(blueprint, clock, self._disconnect)
        _open_groups[self._registry_key] = self

    def _describe_class(self) -> None:
        marks = marked_methods(cls := self.blueprint.cls)
        self.commands = frozenset(method for method, mark in marks.items() if mark.is_command)
        self.queries = frozenset(marks) - self.commands
        self.sealed = call_metadata(cls, marks)
        self.summary = f"{cls.__name__} on 1 node in a sandbox"
        self.should_verify_replay = self._verify and not self.blueprint.is_builtin

    def _verifies_replay(self) -> bool:
        return self.should_verify_replay and not (self._clock.has_seen_fakes or self.blueprint.is_outdated)

    def connect(self, timeout_s: float = DEFAULT_TIMEOUT_S, config: ClientConfig | None = None) -> Handle:
        """Return a handle with its own client."""
        return Handle(self._new_client_provider(config or ClientConfig(), shared=False), self, timeout_s)

    def _new_client_provider(self, config: ClientConfig, *, shared: bool) -> ClientProvider:
        with self._lock:
            client = self._shared_client[0] if shared else self._new_client(config)
            access = ClientProvider(lambda _: (client, client.hold()), config, shared=shared)
            self._client_providers[access] = None
        return access

    def _new_client(self, config: ClientConfig) -> Client:
        if self.node.shutdown_error is not None:
            raise self.node.shutdown_error
        self._clients.append(client := Client(self.node, replace(config, session_ttl=SESSION_LIFETIME_SECONDS)))
        return client

    @cached_property
    def _shared_client(self) -> tuple[Client, object]:
        """The client shared by all unpickled handles, and the reference that keeps it open."""
        client = self._new_client(ClientConfig())
        return client, client.hold()

    def operator(self) -> LocalCluster:
        return LocalCluster(self)

    def passed(self, config: ClientConfig) -> LocalGroup:
        return self

    def access(self) -> ClientProvider:
        return self._new_client_provider(ClientConfig(), shared=True)

    def __reduce__(self) -> tuple[Any, ...]:
        return _find_open_group, (self._registry_key, self.name)

    def upgrade(self, cls: type, timeout_s: float, *, dry_run: bool = False) -> int | UpgradeReport:
        if self.node.shutdown_error is not None:
            raise self.node.shutdown_error
        with self._lock:
            client = self._shared_client[0]
        target = SandboxTarget(self.name, self.blueprint, self.node, client, timeout_s)
        result = upgrading.upgrade(target, cls, dry_run=dry_run)
        self._describe_class()
        return result

    def restart(self) -> None:
        with replica_execution_context():
            try:
                self.node.restart(verify=self._verifies_replay())
            except StateDiverged:
                self.should_verify_replay = False  # report it only once
                raise

    def close(self) -> None:
        """Disconnect all handles, stop the node, and verify its log. Raises StateDiverged."""
        has_failed = self.node.shutdown_error is not None
        with self._lock:
            providers = [*self._client_providers]
        for access in providers:
            if access.mailbox or access.archived_mailbox:  # notify lock holders and workflow runs
                access.close()
        self.node.stop(closed := ClientClosed(SANDBOX_CLOSED_MESSAGE))
        self._disconnect(closed)
        self.run_host.join()
        for client in self._clients:
            if (thread := client.thread.started) is not None and thread is not threading.current_thread():
                thread.join(THREAD_EXIT_SECONDS)
        try:
            if self._verifies_replay() and not has_failed:
                with replica_execution_context():
                    self.node.verify_replay()
        finally:
            self.node.release()
            self.blueprint.reset_class_attributes()
            del _open_groups[self._registry_key]

    def _disconnect(self, reason: RayraftError) -> None:
        with self._lock:
            clients = [*self._clients]
        for client in clients:
            client.close(reason)


def _find_open_group(key: str, name: str) -> LocalGroup:
    if key not in _open_groups:
        raise NoSuchGroup(
            f"this handle for {name!r} comes from a rayraft.testing.Sandbox and works only in that process while the "
            "sandbox is open. To pass a handle to another process, start the object with rayraft.start"
        )
    return _open_groups[key]


class LocalCluster:
    """The value of ``handle.cluster`` in a sandbox, which has no machines to manage."""

    def __init__(self, group: LocalGroup) -> None:
        self.name, self._group = group.name, group

    @normalize_arguments
    def upgrade(
        self, machine: Any, *, ignore_unreachable: bool = False, dry_run: bool = False, timeout: Duration = 120.0
    ) -> int | UpgradeReport:
        """See `rayraft.Cluster.upgrade`."""
        return self._group.upgrade(unwrap_user_class(machine), to_seconds(timeout), dry_run=dry_run)

    @normalize_arguments
    def shutdown(self, timeout: Duration = 30.0) -> bool:
        """Do nothing, so that application cleanup code can run. The group stops when its sandbox closes."""
        return True

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise BadCall(
            f"cluster.{name} needs a Ray cluster, but {self.name!r} runs in a sandbox: use sandbox.restart() or "
            "sandbox.advance(), or start the object with rayraft.start"
        )

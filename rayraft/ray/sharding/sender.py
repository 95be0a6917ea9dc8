"""Send the commands of a plan (`rayraft.sharding.operations`) to an object's shards."""

from collections.abc import Callable
from functools import partial
from typing import Any

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.durability import archived_client
from rayraft.machine.calls import encode_call
from rayraft.ray.admin.group import GroupActors, new_client
from rayraft.sharding.operations import Concurrently, ShardCommand


class CommandSender:
    """Keeps one client per shard. ``must_archive`` says which commands complete only once they are in the archive."""

    def __init__(
        self,
        find_shard: Callable[[int], GroupActors],
        must_archive: Callable[[ShardCommand], bool] = lambda _: False,
        config: ClientConfig | None = None,
    ) -> None:
        self._find_shard, self._must_archive, self._config = find_shard, must_archive, config
        self._clients: dict[int, Client] = {}

    def execute(self, operation: ShardCommand | Concurrently, timeout_s: float) -> Any:
        if isinstance(operation, Concurrently):
            return [wait() for wait in [self._send(command, timeout_s) for command in operation.commands]]
        return self._send(operation, timeout_s)()

    def close(self) -> None:
        """End all sessions. A later command opens a new one."""
        while self._clients:
            self._clients.popitem()[1].end_session_and_close()

    def _send(self, command: ShardCommand, timeout_s: float) -> Callable[[], Any]:
        """Send a command, and return a function that waits for its result."""
        if (client := self._clients.get(command.group)) is None:
            client = self._clients[command.group] = new_client(self._find_shard(command.group), self._config)
        if not command.is_query and self._must_archive(command):
            client = archived_client(client)
        send = client.query if command.is_query else client.command
        return partial(send(encode_call(command.method, command.args, {}), timeout_s).result, timeout_s)

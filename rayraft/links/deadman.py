"""A dead man's switch: connections that close the instant this process is killed.

The kernel closes a process's files when its last thread exits, and that thread first frees all memory, which takes 10
ms or more. A thread with a private descriptor table closes its files as soon as it exits. On a system without
such tables, the connections close with the rest of the process.
"""

import contextlib
import itertools
import os
import socket
import threading
from collections import defaultdict

from rayraft.links.tls import AnySocket
from rayraft.util.linux import unshare_descriptors


class DeadManSwitch:
    """Holds idle connections to nodes. When the newest one to a node closes, the node knows this process exited.

    1. The thread's descriptor table is private. Descriptors are therefore passed to it as messages, and it runs nothing
       else: a file that it closed would stay open for other threads.
    """

    def __init__(self) -> None:
        self._sender, self._receiver = socket.socketpair()
        threading.Thread(target=self._run, name="rayraft-deadman", daemon=True).start()

    def adopt(self, node: int, sock: AnySocket) -> None:
        """Take ownership of the newest connection to ``node``."""
        with sock, contextlib.suppress(OSError):
            socket.send_fds(self._sender, [node.to_bytes(8, "little")], [sock.fileno()])

    def _run(self) -> None:
        unshare_descriptors(self._receiver.fileno())
        connections = defaultdict[bytes, list[int]](list)
        while True:
            node, files, _, _ = socket.recv_fds(self._receiver, 8, 1)
            if not node:  # `close` was called
                break
            connections[node] += files
            if len(connections[node]) > 2:  # by now the node knows that the first connection is not the newest
                os.close(connections[node].pop(0))
        for file in itertools.chain(*connections.values()):
            os.close(file)

    def close(self) -> None:
        """Close all connections."""
        self._sender.close()

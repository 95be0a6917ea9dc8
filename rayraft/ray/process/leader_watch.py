"""Long polls by clients that wait for a change in leader or membership."""

from collections.abc import Callable
from dataclasses import dataclass, field

from rayraft.client.requests.leader_discovery import View
from rayraft.raft.types import NO_NODE, NodeId


@dataclass(frozen=True, slots=True)
class LeaderWatcher:
    """A waiting client. ``term`` and ``leader`` come from the client, and ``members`` from when it began to wait."""

    reply: Callable[[bytes], None]
    term: int
    leader: NodeId
    members: tuple[NodeId, ...]
    link: object

    def is_outdated_by(self, view: View) -> bool:
        """Return whether ``view`` contains a change that this client has not seen."""
        other_leader = view.leader != NO_NODE and view.term >= self.term
        return view.members != self.members or (other_leader and (view.term, view.leader) != (self.term, self.leader))


@dataclass(slots=True)
class LeaderWatchers:
    """The clients waiting on this node. Each gets one reply. Used only on the node thread."""

    waiting: list[LeaderWatcher] = field(default_factory=list)

    def add(self, answer: Callable[[bytes], None], term: int, leader: NodeId, link: object, view: View) -> None:
        """Register a client, and reply once the leader or membership differs from what it knows, possibly at once."""
        watcher = LeaderWatcher(answer, term, leader, view.members, link)
        if watcher.is_outdated_by(view):
            answer(view.encode())
        else:
            self.waiting.append(watcher)

    def publish(self, view: View) -> None:
        """Send ``view``, the current leader and membership, to every waiting client that has not seen it."""
        answered = [watcher for watcher in self.waiting if watcher.is_outdated_by(view)]
        if answered:
            self.waiting = [watcher for watcher in self.waiting if not watcher.is_outdated_by(view)]
            for watcher in answered:
                watcher.reply(view.encode())

    def reply_to_all(self, view: View) -> None:
        """Reply to every client. Called when the node stops."""
        waiting, self.waiting = self.waiting, []
        for watcher in waiting:
            watcher.reply(view.encode())

    def drop_link(self, link: object) -> None:
        """Drop the clients that used ``link``, which has closed."""
        self.waiting = [watcher for watcher in self.waiting if watcher.link is not link]

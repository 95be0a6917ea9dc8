"""Long polls by clients that wait for a change in leader or membership."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from rayraft.client.leader import View
from rayraft.raft.types import NO_NODE, NodeId


@dataclass(frozen=True, slots=True)
class LeaderWatcher:
    """A waiting client. ``term`` and ``leader`` come from the client, and ``members`` from when it began to wait."""

    answer: Callable[[bytes], None]
    term: int
    leader: NodeId
    members: tuple[NodeId, ...]
    link: object

    def finds_news(self, view: View) -> bool:
        """Return whether ``view`` contains a change that this client has not seen."""
        other_leader = view.leader != NO_NODE and view.term >= self.term
        return view.members != self.members or (other_leader and (view.term, view.leader) != (self.term, self.leader))


@dataclass(slots=True)
class Watchers:
    """The clients waiting on this node. Each gets one reply. Used only on the node thread."""

    waiting: list[LeaderWatcher] = field(default_factory=list)

    def add(self, answer: Callable[[bytes], None], term: int, leader: NodeId, link: object, view: View) -> None:
        """Reply with the next `View` that the client has not seen, which may be ``view`` itself."""
        watcher = LeaderWatcher(answer, term, leader, view.members, link)
        if watcher.finds_news(view):
            answer(view.encode())
        else:
            self.waiting.append(watcher)

    def publish(self, view: View) -> None:
        """Reply to every client that has not seen ``view``."""
        answered = [watcher for watcher in self.waiting if watcher.finds_news(view)]
        if answered:
            self.waiting = [watcher for watcher in self.waiting if not watcher.finds_news(view)]
            for watcher in answered:
                watcher.answer(view.encode())

    def answer_all(self, view: View) -> None:
        """Reply to every client. Called when the node stops."""
        waiting, self.waiting = self.waiting, []
        for watcher in waiting:
            watcher.answer(view.encode())

    def forget(self, link: object) -> None:
        """Drop the clients that used ``link``, which has closed."""
        self.waiting = [watcher for watcher in self.waiting if watcher.link is not link]

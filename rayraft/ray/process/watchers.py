"""Clients that wait for another leader or other members."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from rayraft.client.leader import View
from rayraft.raft.types import NO_NODE, NodeId


@dataclass(frozen=True, slots=True)
class LeaderWatcher:
    """One client that waits. It knows ``term`` and ``leader``; ``members`` are those of when it began to wait."""

    answer: Callable[[bytes], None]
    term: int
    leader: NodeId
    members: tuple[NodeId, ...]
    link: object

    def finds_news(self, view: View) -> bool:
        """Return whether ``view`` is news to this client."""
        other_leader = view.leader != NO_NODE and view.term >= self.term
        return view.members != self.members or (other_leader and (view.term, view.leader) != (self.term, self.leader))


@dataclass(slots=True)
class Watchers:
    """The clients that wait at this node. Each is answered once. Only the node's thread uses this."""

    waiting: list[LeaderWatcher] = field(default_factory=list)

    def add(self, answer: Callable[[bytes], None], term: int, leader: NodeId, link: object, view: View) -> None:
        """Answer with the next `View` that is news: at once, if ``view`` is."""
        watcher = LeaderWatcher(answer, term, leader, view.members, link)
        if watcher.finds_news(view):
            answer(view.encode())
        else:
            self.waiting.append(watcher)

    def publish(self, view: View) -> None:
        """Answer all clients to whom ``view`` is news."""
        answered = [watcher for watcher in self.waiting if watcher.finds_news(view)]
        if answered:
            self.waiting = [watcher for watcher in self.waiting if not watcher.finds_news(view)]
            for watcher in answered:
                watcher.answer(view.encode())

    def answer_all(self, view: View) -> None:
        """Answer all clients, because the node stops."""
        waiting, self.waiting = self.waiting, []
        for watcher in waiting:
            watcher.answer(view.encode())

    def forget(self, link: object) -> None:
        """Drop those that came over ``link``, which has ended."""
        self.waiting = [watcher for watcher in self.waiting if watcher.link is not link]

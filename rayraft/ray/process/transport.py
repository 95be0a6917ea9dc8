"""Messages between nodes: over links, or as remote calls where there are none."""

from __future__ import annotations

import contextlib
import errno
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from rayraft.links.deadman import DeadManSwitch
from rayraft.links.frames import FrameWriter, Kind
from rayraft.links.hub import Connection
from rayraft.raft.types import AnyMessage, NodeId
from rayraft.ray.offers import Offer
from rayraft.ray.process.runtime import Runtime
from rayraft.ray.resolver import ActorResolver
from rayraft.ray.wire import decode_messages, encode_messages, split
from rayraft.replica import Replica

if TYPE_CHECKING:
    from rayraft.ray.process.loop import RaftLoop

MAX_CALLS = 32  # open calls to one peer: Ray's own queue to a peer that hangs has no limit
MAX_PROBE_SECONDS = 60.0  # between two calls to a peer that has not answered for long
CALL_DEADLINE = 5.0  # seconds after which an open call may never be answered
MAX_WAITING_BYTES = 32 << 20  # on a link whose other side does not read; after that messages are dropped
FIRST_BACKOFF, LONGEST_BACKOFF = 0.05, 5.0  # seconds between two attempts to reach a peer; they grow while it is away
# Seconds without a word from a peer that gets messages, after which new connections are tried. When a broken network is
# mended, TCP sends on an old connection only after twice the time since its last try; a new one works sooner.
SILENT_SECONDS = 0.4
MAX_LINKS = 2  # to one peer: both sides may connect at the same time
KNOCK_SECONDS = 0.3  # for a connection to a silent peer; the system itself would try again after 1 s, 3 s, 7 s
ASK_EVERY = 16  # attempts, after which Ray is asked where the peer is; if that is away, the answer may take long
FOREVER = float("inf")


def receive_all(replica: Replica, messages: list[AnyMessage]) -> None:
    for message in messages:
        replica.receive(message)


class Peer:
    """Another node: its actor once that is known, the links to its process, and the open remote calls to it."""

    __slots__ = ("actor", "connecting", "deadman", "links", "offer", "opened", "spoken_to", "unanswered_since")

    def __init__(self, actor: ActorResolver) -> None:
        self.actor = actor
        self.offer: Offer | None = None  # where it listened when it last reported that
        self.links: list[Connection] = []  # the newest is used; others may be from before the network broke
        self.deadman: Connection | None = None  # ends as soon as its process does; the others end some ms later
        self.spoken_to = 0.0  # when a message was last sent to it
        # When the first message was sent that it has not reacted to; `FOREVER` as soon as it is heard.
        self.unanswered_since = FOREVER
        self.opened: dict[int, float] = {}
        self.connecting = False

    def is_silent(self, now: float) -> bool:
        """Note that something is sent to it now, and return whether it should have answered earlier messages by now."""
        if self.unanswered_since == FOREVER or now - self.spoken_to > SILENT_SECONDS:  # it was left alone for a while
            self.unanswered_since = now
        self.spoken_to = now
        return now - self.unanswered_since > SILENT_SECONDS

    def may_be_called(self, now: float) -> bool:
        """Return whether another remote call may be opened.

        With `MAX_CALLS` open, one more is allowed after `CALL_DEADLINE`, then fewer and fewer: Ray keeps each of them.
        """
        opened = list(self.opened.values())
        if len(opened) < MAX_CALLS:
            return True
        return now - max(opened) > max(CALL_DEADLINE, min((now - min(opened)) / 8, MAX_PROBE_SECONDS))

    def forget_old_calls(self, now: float) -> None:
        """It has called this node: forget calls that it has not answered for long, for it never will."""
        for call, opened in list(self.opened.items()):
            if opened < now - CALL_DEADLINE:
                self.opened.pop(call, None)


class RayTransport:
    """Sends messages to the other nodes. Only the node's thread calls this; its own threads post their news.

    1. `send` never waits: if there is no way to a peer, or too much is under way, messages are dropped (Raft repeats
       them). So the memory that a hanging peer costs grows with the logarithm of the time, and later by one call a
       minute.
    2. Every slot gets exactly one reply, at the end of the turn at the latest.
    """

    def __init__(self, group: str, node: NodeId, offer: Offer | None, runtime: Runtime, loop: RaftLoop) -> None:
        self._group, self._node, self._offer = group, node, offer
        self._runtime, self._loop = runtime, loop
        self._peers: dict[NodeId, Peer] = {}
        self._members: frozenset[NodeId] = frozenset()
        self.slots: dict[NodeId, list[SimpleQueue[bytes]]] = {}  # for the replies to remote calls that came in
        self._next_call = 0
        self._closed = threading.Event()
        self._switch: DeadManSwitch | None = None  # once this node takes part
        self.due = FOREVER  # when to look for missing peers

    def close(self) -> None:
        """Stop looking for peers, because the node stops."""
        self._closed.set()
        if self._switch is not None:
            self._switch.close()

    def _peer(self, node: NodeId) -> Peer:
        if node not in self._peers:
            find = partial(self._runtime.find, self._group, node)
            self._peers[node] = Peer(ActorResolver(find, partial(self._on_new_actor, node)))
        return self._peers[node]

    def _on_new_actor(self, node: NodeId) -> None:
        def resume(replica: Replica) -> None:
            self._peers[node].opened.clear()  # calls to the previous actor must not throttle this one
            replica.raft.report_reachable(node)

        self._loop.post(resume)

    def send(self, messages: list[AnyMessage]) -> None:
        by_peer: dict[NodeId, list[AnyMessage]] = {}
        for message in messages:
            if message.dst in by_peer:
                by_peer[message.dst].append(message)
            else:
                by_peer[message.dst] = [message]
        for node, theirs in by_peer.items():
            peer = self._peers.get(node) or self._find_peer(node)
            if peer.links:
                link = peer.links[-1]
                if link.writer.bytes < MAX_WAITING_BYTES:
                    link.send(Kind.MESSAGES, 0, encode_messages(theirs))
                if peer.is_silent(time.monotonic()):
                    self._find_peer(node)
            elif slots := self.slots.get(node):
                slots.pop().put(encode_messages(theirs))
            else:
                self._call(node, peer, theirs)

    # --- links --------------------------------------------------------------------------------------------------------

    def is_linked(self, node: NodeId) -> bool:
        peer = self._peers.get(node)
        return peer is not None and bool(peer.links)

    def add_link(self, link: Connection) -> None:
        link.peer = peer = self._peer(link.node)
        links = peer.links
        links.append(link)
        if len(links) > MAX_LINKS:
            links[0].drop()
        if peer.offer is not None:
            try:
                self._switch = self._switch or DeadManSwitch()
            except OSError:  # out of file descriptors: the link itself shows a death, some ms later
                return
            whom = link.node, peer.offer, self._switch
            threading.Thread(target=self._open_deadman, args=whom, name="rayraft-deadman-link", daemon=True).start()

    def _open_deadman(self, node: NodeId, offer: Offer, switch: DeadManSwitch) -> None:
        """Give ``node`` a connection that ends at once when this process is killed."""
        with contextlib.suppress(OSError):
            sock, _ = offer.accept(is_peer=True)
            FrameWriter(sock).put(Kind.DEADMAN, self._node, b"")
            switch.adopt(node, sock)

    def watch_end(self, node: NodeId, link: Connection) -> None:
        """Note that ``link`` ends as soon as the process of ``node`` does."""
        link.node = node
        self._peer(node).deadman = link

    def remove_link(self, link: Connection, now: float) -> bool:
        """Remove a link that has ended.

        Returns whether it was the last one, or was kept for this: then the process has ended, or is cut off.
        """
        peer = self._peers[link.node]
        if link not in peer.links:
            return link is peer.deadman
        peer.links.remove(link)
        if not peer.links:
            self.due = min(self.due, now + FIRST_BACKOFF)  # first let an election take place
        return not peer.links

    def set_members(self, members: Iterable[NodeId], now: float) -> None:
        """Find new ``members`` while Ray's head is there: it may be away when an election needs them."""
        self._members = frozenset(members)
        strangers = self._members - self._peers.keys()
        self.due = min(self.due, now if strangers else now + FIRST_BACKOFF)

    def find_missing_peers(self, now: float) -> None:
        """Look for missing peers, if it is time."""
        if now >= self.due:
            self.due = FOREVER
            for node in self._members:
                self._find_peer(node)

    def greeted(self, node: NodeId, offer: Offer | None) -> None:
        """Note that the process of ``node`` is new, or has lost its link to this one."""
        peer = self._peer(node)
        if offer is None or offer != peer.offer:  # a new process, which may belong to a new actor
            peer.actor.refresh()
        peer.offer = offer

    def _find_peer(self, node: NodeId) -> Peer:
        """Find the peer's actor and connect, in another thread, because Ray's head or the peer may be slow or away."""
        peer = self._peer(node)
        if not peer.connecting and self._is_missing(node, peer):
            peer.connecting = True
            threading.Thread(
                target=self._reconnect, args=(node, peer), name=f"rayraft-connect-{node}", daemon=True
            ).start()
        return peer

    def _is_missing(self, node: NodeId, peer: Peer) -> bool:
        is_reached = bool(peer.links) and time.monotonic() - peer.unanswered_since <= SILENT_SECONDS
        return not is_reached and (node in self._members or peer.actor.handle is None)

    def _reconnect(self, node: NodeId, peer: Peer) -> None:
        began, attempts = time.monotonic(), 0
        try:
            while self._is_missing(node, peer):
                attempts += 1
                with contextlib.suppress(Exception):  # the peer or Ray's head is away
                    if self._connect(node, peer, insist=attempts % ASK_EVERY == 0) or self._offer is None:
                        return
                if self._closed.wait(min(FIRST_BACKOFF + (time.monotonic() - began) / 50, LONGEST_BACKOFF)):
                    return
        finally:
            peer.connecting = False

    def _connect(self, node: NodeId, peer: Peer, *, insist: bool) -> bool:
        """Connect to where the peer listened last, or else ask it where it listens.

        Returns whether there is a new link.
        """
        if self._offer is not None and peer.offer is not None:
            try:
                self._loop.add_link(node, *peer.offer.accept(self._node, KNOCK_SECONDS))
                return True
            except OSError as error:
                cut_off = isinstance(error, TimeoutError) or error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)
                if peer.links or (cut_off and not insist and peer.actor.handle is not None):
                    return False  # Ray would not reach it sooner
        if peer.actor.handle is None:
            peer.actor.update(self._runtime.find(self._group, node))
        try:
            peer.offer = self._runtime.greet(peer.actor.handle, self._node, self._offer)
        except Exception:
            peer.actor.suspect()
            raise
        if self._offer is None or peer.offer is None or peer.links:
            return False
        self._loop.add_link(node, *peer.offer.accept(self._node))
        return True

    # --- remote calls -------------------------------------------------------------------------------------------------

    def open_slot(self, src: NodeId, slot: SimpleQueue[bytes]) -> None:
        """Keep the slot of a remote call from ``src`` for messages to it."""
        peer = self._peers.get(src)
        if peer is not None and len(peer.opened) >= MAX_CALLS:
            peer.forget_old_calls(time.monotonic())
        self.slots.setdefault(src, []).append(slot)

    def close_slots(self) -> None:
        """End the turn: answer the remote calls that got no message."""
        for slots in self.slots.values():
            for slot in slots:
                slot.put(b"")
        self.slots.clear()

    def _call(self, node: NodeId, peer: Peer, messages: list[AnyMessage]) -> None:
        now = time.monotonic()
        if peer.actor.handle is None or not peer.may_be_called(now):
            peer.actor.suspect()
            return
        self._next_call += 1
        call = self._next_call
        peer.opened[call] = now
        parts = split(encode_messages(messages))
        self._runtime.call(peer.actor.handle, "deliver", parts, partial(self._on_reply, node, peer, call))

    def _on_reply(self, node: NodeId, peer: Peer, call: int, answer: Any) -> None:
        """Take the answer to a remote call, in a thread of Ray's."""
        peer.opened.pop(call, None)
        try:
            messages = decode_messages(answer) if answer else []
        except Exception:  # an error of Ray's, or an answer that cannot be decoded
            peer.actor.suspect()
            self._loop.post(lambda replica: replica.raft.report_unreachable(node))
            return
        if messages:
            self._loop.post(lambda replica: receive_all(replica, messages))

    def watch_presence(self, node: NodeId, on_end: Callable[[bool], None]) -> bool:
        """Hold a call open on the peer. ``on_end`` learns, in another thread, whether it broke.

        Returns False, without a call, while the peer's actor is being looked up.
        """
        actor = self._find_peer(node).actor
        if actor.handle is None:
            return False

        def ended(answer: Any) -> None:
            if broke := isinstance(answer, BaseException):
                actor.suspect()
            on_end(broke)

        self._runtime.call(actor.handle, "presence", (), ended)
        return True

"""Elections after a crash: shortcuts by which the survivors agree on a leader within milliseconds.

All survivors learn at about the same time that the leader's process is gone (`Raft.report_down`), and an election
disturbs nobody then. So they need not wait for an election timeout:

- They campaign one after the other, in the order of their ids.
- The others offer their pre-votes to the first, which then need not ask.
- If several ask at once, those that cannot win, or are later in the order, give way.
- A survivor that asks in vain waits longer each time: its questions delay the answers that would elect another node.
- The winner knows where the logs of the others end, and goes on there without probing.

Votes are given and counted by `Elections` alone: the shortcuts are about pre-votes, timers and hints.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rayraft.raft.lease import NEVER
from rayraft.raft.ready import Role
from rayraft.raft.types import NO_NODE, NodeId, RequestVote, VoteResponse

if TYPE_CHECKING:
    from rayraft.raft.elections import Elections
    from rayraft.raft.raft import Raft

ELECTION_PATIENCE = 10  # staggers that an election under way may take
MOST_DOUBLINGS = 5


class Hunt:
    """One node's shortcuts, from `Raft.report_down` until there is a leader or ``until`` has passed.

    Even while nothing is known of a crash, the node remembers what others said that knew of one: ``ignored`` and
    ``offered``. `Elections` forgets both when it hears from a leader.
    """

    def __init__(self, elections: Elections, raft: Raft) -> None:
        self._elections = elections
        self._raft = raft
        self.until = NEVER  # and so it is again when there is a leader
        self.crashed = NO_NODE  # the leader
        self.term = 0  # its term
        self.asked = 0  # pre-votes since the crash
        self.tails: dict[NodeId, tuple[int, int]] = {}  # the last index and term of the survivors that were heard from
        self.ignored: RequestVote | None = None  # the last pre-vote request, if the leader seemed alive then
        self.offered: dict[NodeId, VoteResponse] = {}  # pre-votes that were granted before this node asked for them

    @property
    def active(self) -> bool:
        """Return whether the leader's process is known to be gone, and has no successor yet."""
        return self._raft.now < self.until

    def begin(self, gone: NodeId, start: float) -> None:
        """Campaign when this node's turn comes, counted from ``start``, and offer its pre-vote to the first in turn."""
        raft, elections = self._raft, self._elections
        self.until, self.crashed, self.term = start + raft.config.election_timeout, gone, raft.term
        self.asked, self.tails = 0, {}
        rivals = raft.configuration.all_voters() - frozenset(raft.configuration.witnesses) - {gone}
        rank = sum(voter < raft.id for voter in rivals)
        elections.due = start + rank * raft.config.crash_stagger
        if self.ignored is not None:  # another node noticed the crash first
            elections.on_request_vote(self.ignored)
        elif rank and not elections.is_promised():
            elections.answer(min(rivals), raft.term + 1, granted=True, pre_vote=True)

    def end(self) -> None:
        """Forget the crash, because there is a leader."""
        self.until, self.tails = NEVER, {}

    # --- for a candidate ----------------------------------------------------------------------------------------------

    def patience(self) -> int:
        """Return how many staggers this node waits at least before it campaigns again.

        A newer term shows that a candidate, this node or another, is already asking for votes: yet another term would
        only spoil a slow election. Otherwise the wait doubles with each pre-vote that failed.
        """
        if self._raft.term > self.term:
            return ELECTION_PATIENCE
        return 1 << min(max(self.asked - 1, 0), MOST_DOUBLINGS)

    @property
    def gone(self) -> NodeId:
        """Return the node that need not be asked for a vote; `NO_NODE` if there is none."""
        return self.crashed if self.active else NO_NODE

    def note_tail(self, message: RequestVote | VoteResponse) -> None:
        if self.until != NEVER:
            self.tails[message.src] = (message.last_index, message.last_term)

    # --- for a voter --------------------------------------------------------------------------------------------------

    def give_way(self, rival: RequestVote) -> bool:
        """Return whether to grant ``rival`` a pre-vote; this node stops asking for pre-votes then.

        Among equal logs the node with the lowest id goes first.
        """
        raft = self._raft
        if not self.active or raft.role is Role.CANDIDATE:
            return True
        equal = (rival.last_term, rival.last_index) == (raft.log.last_term(), raft.log.last_index())
        if raft.role is Role.PRE_CANDIDATE and equal and raft.id < rival.src:
            return False
        raft.become_leaderless_follower()
        self._elections.reset_timer()
        return True

    def on_refused(self, rival: RequestVote) -> None:
        """Go on with this node's own campaign, because ``rival`` cannot win or is later in the order."""
        if not self.active:
            return
        if self._raft.role is Role.FOLLOWER:
            self._elections.campaign_next()
        elif self._raft.role is Role.PRE_CANDIDATE and rival.term == self._raft.term + 1:
            self._elections.count(rival.src, granted=True)  # it would grant this node's request

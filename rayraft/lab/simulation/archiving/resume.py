"""The part of `start` that lets a resumed group upload. It gathers the facts for `judge_resumed`."""

from collections.abc import Callable
from contextlib import suppress

from rayraft.archive.chain import Chain
from rayraft.archive.ownership import ResumedGroup, ResumeVerdict, create_archive, has_writer_stopped, judge_resumed
from rayraft.archive.records import RecordHeader
from rayraft.errors import ArchiveUnavailable, DamagedArchive
from rayraft.lab.simulation.archiving.group import CALL_RETRY_SECONDS, ArchivedGroup
from rayraft.lab.simulation.archiving.invariants import NEWEST_TRUTH, ORIGINAL, is_prefix
from rayraft.lab.simulation.images import WALL_CLOCK_START, GroupImage
from rayraft.lab.simulation.node import GROUP_NAME, RequestKind
from rayraft.machine.archive_state import Attach, Attachment, encode_control


class ResumeCheck:
    """Judges a group once it serves from ``disks``.

    It calls ``on_confirmed`` once the group may upload, or else ``on_refused`` with the verdict.
    """

    def __init__(
        self,
        group: ArchivedGroup,
        disks: GroupImage,
        chain: Chain,
        on_confirmed: Callable[[], None],
        on_refused: Callable[[ResumeVerdict], None],
        *,
        takeover: bool,
    ) -> None:
        self._group, self._disks, self._chain, self._takeover = group, disks, chain, takeover
        self._on_confirmed, self._on_refused = on_confirmed, on_refused
        self._rules = group.deployment.rules
        self._awaited: RecordHeader | None = None  # the head whose lease must run out
        self._poll()

    def _poll(self) -> None:
        if self._group.is_stopped:
            return
        if self._group.serving_leader is not None:
            with suppress(ArchiveUnavailable, DamagedArchive):  # cleanup may overtake a slow read
                if self._decide():
                    return
        self._group.scheduler.after(CALL_RETRY_SECONDS, self._poll)

    def _decide(self) -> bool:
        """Return whether there is a decision."""
        group, newest = self._group, self._chain.newest_object()
        head = None if newest is None else self._chain.header(newest[0])
        leader = group.serving_leader
        if leader is None or leader.replica is None or leader.machine is None:
            return False
        if not leader.replica.status().serves:  # as `start` does, wait for a halted leader, whose state is behind
            return False
        state, disks = leader.machine.archive, self._disks
        if (attachment := state.attachment) is None:
            return False
        if newest is None or head is None:
            self._create_archive(attachment)
            return False
        facts = ResumedGroup(
            leader.replica.raft.log.commit,
            state.branch_points,
            bool(state.fenced),
            disks.is_copy,
            disks.may_have_twin,
            disks.is_rollback,
            is_owner=head.cluster_id == group.cluster_id,
        )
        verdict = judge_resumed(head, facts, takeover=self._takeover)
        age = WALL_CLOCK_START + group.now - newest[1].modified
        if verdict is ResumeVerdict.AWAIT_WRITER and (self._awaited is None or self._awaited == head):
            self._awaited = head
            if not has_writer_stopped(head, age):
                return False
            verdict = ResumeVerdict.CONTINUE
        group.trace.log_fault(f"resumed group: {verdict.name}", "copy {}", group.copy)
        if head.number and facts.is_owner:
            self._check(verdict, head, age)
        if verdict is ResumeVerdict.CONTINUE and head.cluster_id == group.cluster_id:
            self._confirm(Attachment(attachment.settings, group.cluster_id, head.epoch, launch=group.launch))
        else:
            self._on_refused(ResumeVerdict.RESTORE if verdict is ResumeVerdict.CONTINUE else verdict)
        return True

    def _create_archive(self, attachment: Attachment) -> None:
        group = self._group
        ancestors = next(each.ancestors for each in self._rules.headers if each.cluster_id == group.cluster_id)
        now, nonce = WALL_CLOCK_START + group.now + group.clock_skew, len(self._rules.headers)
        group.trace.log_fault("start: archive recreated", "epoch {}", attachment.epoch)
        create_archive(
            self._chain,
            GROUP_NAME,
            group.cluster_id,
            now,
            "Notebook",
            None,
            nonce,
            epoch=attachment.epoch,
            ancestors=ancestors,
        )

    def _check(self, verdict: ResumeVerdict, head: RecordHeader, age: float) -> None:
        rules, group, disks = self._rules, self._group, self._disks
        if verdict is ResumeVerdict.CONTINUE and not self._takeover:
            if disks.is_copy:
                raise rules.fail(ORIGINAL, "start gives the archive to a copy without being told to")
            if disks.may_have_twin and age <= head.lease:
                raise rules.fail(ORIGINAL, "start gives the archive to a copy while the original's lease lasts")
        is_newest = head == rules.head and is_prefix(rules.archived, group.history) and not group.is_fenced
        if verdict is ResumeVerdict.RESTORE and is_newest and group.copy == rules.writer:
            raise rules.fail(NEWEST_TRUTH, "start gives up disks that continue the archive")

    def _confirm(self, attachment: Attachment) -> None:
        self._group.may_upload = True
        self._group.call(RequestKind.COMMAND, encode_control(Attach(attachment), 1), self._on_confirmed)

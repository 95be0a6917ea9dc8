"""Simulation of a group that outlives its clusters through an archive.

Besides the usual faults, the store fails, throttles and loses objects, wall clocks jump, and whole clusters are
destroyed, taken over, cloned, or restarted from old disks. `rayraft.lab.simulation.archiving.invariants` lists the
invariants.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING

from rayraft.archive.bundles import BUNDLE_DIRECTORY
from rayraft.archive.chain import Chain
from rayraft.archive.ownership import ResumeVerdict, claim_for_restore, create_archive
from rayraft.archive.records import RecordHeader, RecordKind, record_name
from rayraft.archive.restoring import bootstrap_time_after, closing_entry, point_of, restore_to_disk
from rayraft.archive.retrying import RetryingBucket
from rayraft.archive.start_decision import MemberDisk, Refusal, StartAction, StartFacts, decide_start
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import ArchiveUnavailable, DamagedArchive
from rayraft.lab.simulation.archiving.clocks import LeaderClocks
from rayraft.lab.simulation.archiving.damage import Damage, needed_objects
from rayraft.lab.simulation.archiving.group import INITIAL_CLASS, ArchivedGroup
from rayraft.lab.simulation.archiving.invariants import (
    LOSS_WINDOW,
    NEWEST_TRUTH,
    ONE_WRITER,
    OUTAGE,
    RESTORABLE,
    SLOW_STORE,
    ArchiveInvariants,
    SequentialChain,
    is_prefix,
)
from rayraft.lab.simulation.archiving.point_in_time import PointInTimeRestores
from rayraft.lab.simulation.archiving.resume import ResumeCheck
from rayraft.lab.simulation.archiving.store import ARCHIVE_URL, MAX_REQUEST_SECONDS, SimulatedStore, StoreConnection
from rayraft.lab.simulation.checks.invariants import InvariantViolated
from rayraft.lab.simulation.checks.quorums import is_quorum
from rayraft.lab.simulation.clients import add_client
from rayraft.lab.simulation.deployment import RECOVERY_POLL_SECONDS, Deployment
from rayraft.lab.simulation.images import WALL_CLOCK_START, GroupImage, History
from rayraft.lab.simulation.node import GROUP_NAME, RequestKind
from rayraft.lab.simulation.plan import (
    DISASTERS_WHILE_DAMAGED,
    HARMLESS_DISASTERS,
    Disaster,
    Feature,
    Plan,
    random_stream,
)
from rayraft.machine.archive_state import ArchiveSettings, Attach, Attachment, encode_control
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.requests import encode_queries, pack_calls
from rayraft.raft.types import SnapshotMeta

if TYPE_CHECKING:
    from rayraft.lab.simulation.run import Simulation

START_RETRY_SECONDS = 0.3
START_TIMEOUT_SECONDS = 3.0  # then the user passes ``takeover=True``
RECOVERY_SECONDS = 120.0  # for each phase of the recovery
REPAIR_SECONDS = 10.0  # for the snapshot that repairs an archive
_FLUSH = envelop(ArchivedCall.QUERY, encode_queries(pack_calls([])))


class ArchivedDeployment(Deployment):
    """A user who keeps starting one group with ``archive=``, whatever happens to its clusters.

    Each `Disaster` is implemented by the method of the same name.
    """

    def __init__(self, simulation: Simulation, plan: Plan) -> None:
        super().__init__(simulation, plan)
        stream = f"archive {len(simulation.worlds)}"
        rng = self._rng = random_stream(plan.seed, stream)
        self.settings = ArchiveSettings(
            ARCHIVE_URL,
            retention=rng.choice((1.0, 3.0, 8.0)),
            max_backlog_bytes=rng.choice((1_024, 3_000, 1 << 20)),
            interval=rng.choice((0.1, 0.3)),
        )
        self.tuning = WriterTuning(
            segment_bytes=rng.choice((150, 1_000, 1 << 20)),
            part_bytes=max(rng.choice((300, 1 << 20)), min(plan.snapshot_chunk_bytes, 5_000) - 100),
            read_bytes=rng.choice((0, 300)),
            busy_heartbeat=0.5,
            busy_lease=(lease := rng.choice((1.5, 3.0))),
            idle_heartbeat=1.0,
            idle_lease=lease + 0.5,
            snapshot_records=rng.choice((3, 10, 30)),
            min_replay_bytes=rng.choice((500, 1 << 20)),
            base_check_records=rng.choice((5, 20)),
            base_check_seconds=rng.choice((1.0, 4.0)),
            snapshot_request_delay=rng.choice((0.5, 5.0)),
            bundle_records=rng.choice((2, 4, 16)),
            bundle_bytes=rng.choice((500, 1 << 20)),
            max_bundled_record_bytes=rng.choice((200, 1 << 20)),
            check_seconds=rng.choice((0.0, 0.3)),
            max_cleanup_backoff=1.0,
            cleanups_per_retention=3,
            idle_cleanup_records=3,
            min_backoff=0.05,
            max_backoff=0.4,
        )
        self.scheduler, self._copies = simulation.scheduler, simulation.copy_numbers
        self.trace = simulation.trace.labeled(f"shard {plan.shard}: " * plan.has(Feature.SHARDS))
        self.store = SimulatedStore(
            self.scheduler, self.trace, random_stream(plan.seed, f"{stream} store"), self.settings.retention + 5.0
        )
        self.clocks = LeaderClocks()
        window = self.tuning.check_seconds / plan.clock_rates[0]
        self.rules = ArchiveInvariants(plan, self.store, self.settings, self.tuning, self.clocks, window, self._fail)
        self.restores = PointInTimeRestores(self.rules, self.clocks, random_stream(plan.seed, f"{stream} restores"))
        self._old_images: list[GroupImage] = []
        self._groups: list[ArchivedGroup] = []
        self._current: ArchivedGroup | None = None  # None while `start` has not launched a group
        self._is_serving = self._is_healed = self._is_shutting_down = False

    @property
    def is_serving(self) -> bool:
        return self._is_serving and not self._is_shutting_down

    def stop(self) -> None:
        self._current, self._is_serving, self._is_healed = None, False, True
        for group in self._groups:
            group.stop()

    def _fail(self, name: str, message: str) -> InvariantViolated:
        return self._groups[0].fail(name, message)

    # --- `start` ------------------------------------------------------------------------------------------------------

    def _launch(self, image: GroupImage, clock_skew: float) -> ArchivedGroup:
        for old in [group for group in self._groups if not group.is_stopped][:-1]:  # at most two run at once
            old.stop()
        group = self._current = ArchivedGroup(self, self._plan_of_next_launch(), image, clock_skew)
        self._groups.append(group)
        if self._is_healed:
            group.heal()
        return group

    def start(self, image: GroupImage) -> None:
        """Start the first group, and attach the archive to it either at once or after it has been in use."""
        group = self._launch(image, 0.0)
        is_new = not image.history.entries and self._rng.random() < 0.7
        if not is_new:
            add_client(group).stopped = self._is_healed

        def attach() -> None:
            now, initial_class = WALL_CLOCK_START + group.now - 1.0, INITIAL_CLASS if is_new else None
            head = create_archive(self.rules.chain, GROUP_NAME, group.cluster_id, now, "Notebook", initial_class, 1)
            assert head is not None
            self.rules.on_created(group.copy, None, next(self.store.bucket.list("log")).name)
            request = encode_control(Attach(Attachment(self.settings, group.cluster_id, head.epoch)), 1)
            group.call(RequestKind.COMMAND, request, partial(group.call, RequestKind.READ, _FLUSH, on_archived))

        def on_archived() -> None:
            self._on_started(group, History())
            self._schedule_disaster(5.0)
            self._supervise()

        self.scheduler.after(0.0 if is_new else self._rng.uniform(0.0, 4.0), attach)

    def _start(self, disks: GroupImage | None, *, takeover: bool = False) -> None:
        """Call `start` on a new cluster, whose clock may be far behind, until it launches a group."""
        self._current, self._is_serving, self._is_shutting_down = None, False, False
        clock_skew, takeover_at = self._rng.choice((0.0, 0.0, -500.0)), self.scheduler.now + START_TIMEOUT_SECONDS

        def attempt() -> None:
            try:
                image = self._plan_start(disks, clock_skew, takeover=takeover or self.scheduler.now >= takeover_at)
            except ArchiveUnavailable:
                image = None
            if image is None:
                self.scheduler.after(START_RETRY_SECONDS, attempt)
                return
            group = self._launch(image, clock_skew)
            on_started = partial(self._on_started, group, self.rules.archived)
            flush = partial(group.call, RequestKind.READ, _FLUSH, on_started)
            if image.is_resumed:
                on_refused = partial(self._on_refused, group, image)
                ResumeCheck(group, image, self._connect(image.copy), flush, on_refused, takeover=takeover)
            else:
                flush()

        self.scheduler.after(self._rng.uniform(0.0, 0.5), attempt)

    def _connect(self, copy: int) -> Chain:
        """Return the archive as the `start` for the disks ``copy`` sees it."""
        on_created = partial(self.rules.on_created, copy, None)
        return Chain(StoreConnection(self.store, lambda: None, on_created, self.rules.on_deleted))

    def _on_refused(self, group: ArchivedGroup, disks: GroupImage, verdict: ResumeVerdict) -> None:
        """Restore stale disks from the archive. After any other refusal, the user insists."""
        image = replace(group.stop(), is_copy=disks.is_copy, may_have_twin=disks.may_have_twin)
        if group is self._current:
            self._start(
                None if verdict is ResumeVerdict.RESTORE else image, takeover=verdict is not ResumeVerdict.RESTORE
            )

    def _plan_start(self, disks: GroupImage | None, clock_skew: float, *, takeover: bool) -> GroupImage | None:
        """Gather the facts and act on `decide_start`. Return the disks to launch with, or None to retry."""
        rules, copy = self.rules, next(self._copies)
        chain, known, was_mounted = self._connect(copy), rules.head.number, rules.damage.is_mounted
        head, age = None, 0.0
        if (newest := chain.newest_object()) is not None and was_mounted:
            try:
                head, age = chain.header(newest[0]), WALL_CLOCK_START + self.scheduler.now - newest[1].modified
            except DamagedArchive:
                if newest[0] >= rules.head.oldest:
                    raise
                return None  # this process was paused for longer than the retention period
            if head.number < known:
                raise self._fail(NEWEST_TRUTH, f"start takes record {head.number} for the newest one")
        elif was_mounted:
            raise self._fail(NEWEST_TRUTH, "start takes the archive for an empty one")
        decision = decide_start(_facts_of(disks)._replace(head=head, head_age=age, takeover=takeover))
        if disks is not None and head is not None:
            self._check_decision(decision, disks, head, takeover=takeover)
        if decision is StartAction.RESUME and disks is not None and _has_quorum(disks):
            self.trace.log_fault("start: resumed", "copy {}", disks.copy)
            return disks
        if decision is not StartAction.RESTORE or head is None:
            return None
        image = GroupImage.empty(
            self.plan, bootstrap_time_after(head, WALL_CLOCK_START + self.scheduler.now + clock_skew, age), copy
        )
        nonces = map(self._rng.getrandbits, repeat(63))
        claim = claim_for_restore(chain, head, image.cluster_id, nonces, takeover=takeover)
        return None if claim is None else self._restore(claim, image)

    def _check_decision(
        self, decision: StartAction | Refusal, disks: GroupImage, head: RecordHeader, *, takeover: bool
    ) -> None:
        if decision is Refusal.FOREIGN_DISKS:
            raise self._fail(NEWEST_TRUTH, "start takes the group's own disks for another group's")
        if decision is StartAction.RESUME and disks.cluster_id != head.cluster_id:
            raise self._fail(NEWEST_TRUTH, "start resumes from the disks of an earlier epoch")
        may_be_ahead = disks.copy == self.rules.writer and (_has_quorum(disks) or (head.lease and not takeover))
        if decision in (StartAction.AWAIT_WRITER, StartAction.RESTORE) and may_be_ahead:
            raise self._fail(NEWEST_TRUTH, "start gives up disks that may be ahead of the archive")

    def _restore(self, claim: RecordHeader, image: GroupImage) -> GroupImage:
        point, archived = point_of(ARCHIVE_URL, claim), self.rules.archived
        if point.last_index != len(archived.entries):
            message = f"start restores up to entry {point.last_index}, but the archive has {len(archived.entries)}"
            raise self._fail(NEWEST_TRUTH, message)
        closing = closing_entry(point, Attachment(self.settings, image.cluster_id, claim.epoch))
        connection = self._connect(image.copy).bucket
        retrying = RetryingBucket(connection, clock=lambda: self.scheduler.now, sleep=self.store.wait, rng=self._rng)
        for disk in image.disks:
            if disk.is_witness:
                disk.seed_witness(self.plan, SnapshotMeta(closing.index, closing.term, image.configuration))
            else:
                chain = SequentialChain(retrying) if disk is image.disks[0] else self.rules.chain  # the rest is quick
                try:
                    restore_to_disk(chain, point, closing, image.configuration, disk.log, disk.snapshots)
                except ArchiveUnavailable as error:
                    raise self._fail(SLOW_STORE, f"a restore gives up: {error}") from error
        self.trace.log_fault("start: restored", "epoch {}, up to entry {}", claim.epoch, point.last_index)
        history = archived.copy()
        history.entries.append(closing)
        return replace(image, history=history)

    def _on_started(self, group: ArchivedGroup, archived_at_launch: History) -> None:
        if not is_prefix(archived_at_launch, group.history):
            raise self._fail(NEWEST_TRUTH, "start returns a group that lacks a part of the archive")
        if group is self._current:
            self._is_serving = True
            self.trace.log("start returns")
            self._serve(group)

    def _supervise(self) -> None:
        """Start a fenced group again without its disks, and try a point-in-time restore."""
        if self not in self.simulation.deployments:
            return
        self.scheduler.after(START_RETRY_SECONDS, self._supervise)
        if self._current is not None and self._current.is_fenced:
            self._current.stop()
            self._start(None)
        if not self._is_healed:
            self.restores.try_one()

    # --- disasters ----------------------------------------------------------------------------------------------------

    def _schedule_disaster(self, max_delay: float) -> None:
        if self.plan.disasters:  # each shard has its own
            shards = len(self.simulation.deployments)
            self.scheduler.after(self._rng.uniform(0.5, max_delay * shards), self._inject_disaster)

    def _inject_disaster(self) -> None:
        if self._is_healed:
            return
        disaster = self._rng.choice(self.plan.disasters)
        self._schedule_disaster(2.0 if disaster in HARMLESS_DISASTERS else 7.0)
        if (group := self._current) is None or (not self._is_serving and self._rng.random() < 0.7):
            return
        if not self.rules.is_repaired and not self._is_safe_while_damaged(disaster, group):
            return
        self.trace.log_fault(disaster.value, "copy {}", group.copy)
        self.trace.coverage.on_fault(self.plan.election_timeout)
        getattr(self, f"_{disaster.name.lower()}")(group)

    def _is_safe_while_damaged(self, disaster: Disaster, group: ArchivedGroup) -> bool:
        if disaster is Disaster.RESTART:
            return self._is_serving and _has_quorum(group.image())
        return self.rules.damage.is_mounted and disaster in DISASTERS_WHILE_DAMAGED

    def _destroy(self, group: ArchivedGroup) -> None:
        self._old_images.append(group.stop())
        self._start(None)

    def _restart(self, group: ArchivedGroup) -> None:
        image = group.stop()
        self._old_images.append(replace(image, copy=next(self._copies)))
        self._start(replace(image, may_have_twin=self._rng.random() < 0.5), takeover=self._rng.random() < 0.3)

    def _shut_down(self, group: ArchivedGroup) -> None:
        def on_released() -> None:
            if group is self._current:
                if not self.rules.is_intact:
                    raise self._fail(RESTORABLE, "the shutdown succeeds, but the archive cannot be restored")
                self._destroy(group)

        self._is_shutting_down = True
        group.call(RequestKind.READ, envelop(ArchivedCall.RELEASE), on_released)

    def _take_over(self, group: ArchivedGroup) -> None:
        self._old_images.append(replace(group.image(), copy=next(self._copies)))
        self._start(None, takeover=True)

    def _old_disks(self, group: ArchivedGroup) -> None:
        if not self._old_images:
            self._old_images.append(replace(group.image(), copy=next(self._copies)))
            return
        image = self._old_images.pop(self._rng.randrange(len(self._old_images)))
        self._old_images.append(group.stop())
        self._start(replace(image, is_copy=True, is_rollback=True) if image.copy % 3 == 0 else image)

    def _clone(self, group: ArchivedGroup) -> None:
        group.store_unreachable_until = group.now + self._rng.choice((0.0, 3.0, 10.0))
        image = replace(group.image(), copy=next(self._copies), is_copy=self._rng.random() < 0.5, may_have_twin=True)
        self._start(image, takeover=self._rng.random() < 0.3)

    def _minority(self, group: ArchivedGroup) -> None:
        image = group.stop()
        survivor = self._rng.choice([disk for disk in image.disks if disk.is_usable])
        self._start(replace(image, disks=[replace(disk, is_usable=disk is survivor) for disk in image.disks]))

    def _foreign_disks(self, group: ArchivedGroup) -> None:
        foreign = GroupImage.empty(self.plan, int(WALL_CLOCK_START), next(self._copies))
        if decide_start(_facts_of(foreign)._replace(head=self.rules.head)) is not Refusal.FOREIGN_DISKS:
            raise self._fail(NEWEST_TRUTH, "start accepts another group's disks")

    def _store_outage(self, group: ArchivedGroup) -> None:
        self.store.down_until = group.now + self._rng.choice((1.0, 4.0, 10.0))

    def _throttling(self, group: ArchivedGroup) -> None:
        self.store.throttled_until = group.now + self._rng.choice((1.0, 4.0, 10.0))

    def _slow_parts(self, group: ArchivedGroup) -> None:
        self.store.part_delay = self._rng.choice((0.5, 2.0))
        self.scheduler.after(self._rng.choice((2.0, 6.0)), partial(setattr, self.store, "part_delay", 0.0))

    def _clock_jump(self, group: ArchivedGroup) -> None:
        jump = self._rng.choice((-600.0, -3.0, 3.0, 600.0))
        if group.clock_skew + jump > -700.0:  # not back past the epoch
            group.jump_clocks(jump)
            if self._rng.random() < 0.5:
                self.scheduler.after(self._rng.uniform(0.2, 4.0), partial(group.jump_clocks, -jump))

    def _store_damage(self, group: ArchivedGroup, kind: Damage | None = None) -> None:
        """Damage the store under its only writer, in the given way or a random one."""
        if not self._is_sole_writer(group):
            return
        rng, damage = self._rng, self.rules.damage
        kind = kind or rng.choice(list(Damage))
        if kind is Damage.LATE_MOUNT:
            damage.unmount(rng.uniform(0.1, 6.0))
            if Disaster.RESTART in self.plan.disasters and rng.random() < 0.5 and _has_quorum(group.image()):
                self._restart(group)  # `start` creates a new archive in the empty directory
        elif kind is Damage.ROLLBACK:
            checkpoint = damage.checkpoint()

            def roll_back() -> None:
                if self._is_sole_writer(group):
                    damage.roll_back(checkpoint)

            self.scheduler.after(rng.uniform(0.1, 2.0), roll_back)
        else:
            self._lose_object()

    def _lose_object(self) -> None:
        """Lose a bundle, or an object that is needed by any retained record or, half of the time, by the newest."""
        retained, bucket = self.rules.retained_headers(), self.store.bucket
        affected = self._rng.choice((retained, retained[-1:]))
        candidates = needed_objects(affected) & bucket.objects.keys()
        candidates |= {stored.name for stored in bucket.list(BUNDLE_DIRECTORY)}
        # Without its claim, a paused writer would not be fenced.
        candidates -= {record_name(each.number) for each in retained if each.kind is RecordKind.CLAIM}
        candidates -= {record_name(each.claim) for each in self.rules.headers}
        if retained:  # the loss of the newest record would be a rollback
            candidates.discard(record_name(retained[-1].number))
        if candidates:
            self.rules.damage.lose(self._rng.choice(sorted(candidates)))

    def _is_sole_writer(self, group: ArchivedGroup) -> bool:
        is_alone = [each for each in self._groups if not each.is_stopped] == [group] == [self._current]
        is_steady = self._is_serving and not self._is_shutting_down and self.rules.damage.is_mounted
        return is_alone and is_steady and group.copy == self.rules.writer

    # --- recovery -----------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        self._is_healed = True
        self.store.heal()
        for group in self._groups:
            group.heal()

    def settle(self) -> None:
        self._wait_for_mount()
        self.scheduler.run_until(self.store.last_late_write_at)
        self._wait_for_single_group()
        self._wait(lambda: self.rules.is_intact, RESTORABLE, "the archive is not repaired")

    def check_durability(self) -> None:
        """Check the invariants that need a healthy group under load. Then restore it one last time."""
        group = self._current
        assert group is not None
        if not self.plan.has(Feature.SHARDS):  # a shard may own none of the clients' keys
            self._check_outage(group)
            self._wait_for_repair()  # until then, commands wait for a snapshot
            self._check_loss_window(group, LOSS_WINDOW)
            if Disaster.SLOW_PARTS in self.plan.disasters:
                self._check_slow_store(group)
            if Disaster.STORE_DAMAGE in self.plan.disasters:
                self._check_repair(group)
        self._shut_down(group)
        self._wait(
            lambda: group.is_stopped and self._is_serving, "liveness", "the group was not shut down and restored"
        )

    def _wait(
        self, condition: Callable[[], bool], invariant: str, problem: str, seconds: float = RECOVERY_SECONDS
    ) -> None:
        if not self.simulation.run_until(condition, seconds):
            raise self._fail(invariant, f"{problem} after {seconds:g} s without faults")

    def _wait_for_single_group(self) -> None:
        def is_settled() -> bool:
            running = [group for group in self._groups if not group.is_stopped and not group.is_fenced]
            return running == [self._current] and self.is_serving and running[0].copy == self.rules.writer

        self._wait(lambda: self.is_serving, OUTAGE, "the archive has not caught up")
        self._wait(is_settled, ONE_WRITER, "a second group is not fenced")
        for group in self._groups:
            if group is not self._current and not group.is_stopped:
                client = add_client(group)
                self.scheduler.run_until(self.scheduler.now + 1.0)  # its commands must have no effect
                client.stopped = True
                group.stop()
        current = self._current
        assert current is not None
        self._wait(lambda: current.is_stopped or current.converged(), "liveness", "no progress")
        if current.is_stopped:  # a late claim has fenced it
            self._wait_for_single_group()

    def _check_outage(self, group: ArchivedGroup) -> None:
        self.store.down_until = float("inf")
        client = add_client(group)
        client.archived_share = 0.0
        self._wait(lambda: client.acknowledged > 0, OUTAGE, "the group accepts no commands while the store is down")
        leaders = len(group.invariants.leader_by_term)
        self.scheduler.run_until(self.scheduler.now + 2.0)
        leader = group.serving_leader
        if leader is not None and leader.replica is not None and len(group.invariants.leader_by_term) == leaders:
            status = leader.replica.writes.archiving.status()
            if status is None or status.lag < 1.0 or not status.error:
                raise self._fail(LOSS_WINDOW, f"the status does not show a lag of 2 s: {status}")
        self.store.heal()
        index = len(group.history.entries)
        self._wait(lambda: len(self.rules.archived.entries) >= index, OUTAGE, "the archive has not caught up")

    def _check_loss_window(self, group: ArchivedGroup, invariant: str) -> None:
        """Check that each command is archived within the interval, plus one step of retention and two uploads."""
        if self.tuning.segment_bytes < 1_000:  # such small segments cannot keep up with a burst
            return
        window = self.settings.interval + 15 * MAX_REQUEST_SECONDS
        leaders, begun = len(group.invariants.leader_by_term), self.scheduler.now
        leader, gaps = group.serving_leader, self.trace.event_counts["archive: gaps"]
        late = []
        while self.scheduler.now < begun + 2.0 + window:
            self.scheduler.run_until(self.scheduler.now + RECOVERY_POLL_SECONDS)
            due = [index for time, index in group.acknowledgments if begun <= time <= self.scheduler.now - window]
            archived = len(self.rules.archived.entries)
            # A gap begins with the compaction, which `ArchiveInvariants.on_compaction` checks, not with its record.
            if leader is None or leader.store.first_index() <= archived + 1:
                late += [index for index in due if index > archived]
        has_same_leader = group.serving_leader is leader and len(group.invariants.leader_by_term) == leaders
        if late and has_same_leader and gaps == self.trace.event_counts["archive: gaps"]:
            raise self._fail(invariant, f"entry {late[0]} was not archived within {window:.2f} s")

    def _check_slow_store(self, group: ArchivedGroup) -> None:
        """Check that neither slow snapshot parts nor denied deletes delay records, and that the error then ends."""

        def error() -> str:
            leader = group.serving_leader
            status = leader and leader.replica and leader.replica.writes.archiving.status()
            return status.error if status else ""

        self.store.part_delay, self.store.denies_deletes = 2.0, True
        self._check_loss_window(group, SLOW_STORE)
        self.store.heal()
        self._wait(lambda: not error(), SLOW_STORE, "the status shows an error", self.store.max_pause)

    def _check_repair(self, group: ArchivedGroup) -> None:
        """Check that the writer finds and repairs a lost object. Lose another one just before the shutdown."""
        self._store_damage(group, Damage.LOST_OBJECT)
        self._wait_for_repair()
        self._store_damage(group, Damage.LOST_OBJECT)

    def _wait_for_mount(self) -> None:
        """A late mount can outlast the other faults, and replaces every object."""
        if not self.rules.damage.is_mounted:
            self._wait(lambda: self.rules.damage.is_mounted, "liveness", "the store is not mounted")

    def _wait_for_repair(self) -> None:
        seconds = self.tuning.base_check_seconds + REPAIR_SECONDS
        self._wait(lambda: self.rules.is_intact, RESTORABLE, "the archive is not repaired", seconds)


def _facts_of(image: GroupImage | None) -> StartFacts:
    """An unusable disk is damaged in every other copy, and missing in the rest."""
    if image is None:
        return StartFacts(create=False)
    disks = [
        MemberDisk(
            node, image.cluster_id, not disk.is_usable, log_end=(disk.log.term(last := disk.log.last_index()), last)
        )
        for node, disk in enumerate(image.disks, 1)
        if disk.is_usable or image.copy % 2
    ]
    return StartFacts(disks, image.configuration, create=False)


def _has_quorum(image: GroupImage) -> bool:
    return is_quorum(image.configuration, [node for node, disk in enumerate(image.disks, 1) if disk.is_usable])

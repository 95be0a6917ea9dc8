"""Simulated clients, which number the requests of a session and retry each request until they get a reply."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from rayraft.lab.history import Kind
from rayraft.lab.simulation.checks.model import ShadowMachineModel
from rayraft.lab.simulation.checks.oracle import Call, RecordedRequest
from rayraft.lab.simulation.machines import INITIAL_SHARDS, MODULES, POISON, NeedsModule, object_classes
from rayraft.lab.simulation.node import ClientCall, RequestKind
from rayraft.lab.simulation.plan import Feature, random_stream
from rayraft.lab.simulation.world import World
from rayraft.machine.calls import Raised, decode_results, encode_call
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.routing_table import Table
from rayraft.machine.streamed_queries import to_streamed
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.requests import (
    NEW_SESSION,
    Consistency,
    RequestKey,
    Status,
    decode_leader_hint,
    encode_close_session,
    encode_open_session,
    encode_queries,
    encode_request,
    pack_calls,
)
from rayraft.raft.types import NodeId

READ_PLACEHOLDER_SESSION_ID = -1  # takes the place of the session ID in the request key of a read
MAX_STALE_READ_ATTEMPTS = 4  # attempts before the client abandons a stale read
RETRYABLE_STATUSES = (Status.NOT_LEADER, Status.FAILED, Status.BUSY, Status.OUT_OF_ORDER, Status.TOO_STALE)


@dataclass(slots=True)
class Request[Purpose]:
    """A client request awaiting its reply. ``attempt`` identifies the latest retry timer; older timers are ignored."""

    data: bytes
    purpose: Purpose | None = None  # None for a request that opens a session
    consistency: Consistency | None = None  # None for commands
    recorded: RecordedRequest | None = None
    is_archived: bool = False  # the reply waits for the archive
    attempt: int = 0


class SessionClient[Purpose]:
    """A client's session with one group. A request keeps its sequence number across all retries.

    ``acknowledged`` and ``read`` count the successful commands and reads.
    """

    expires = False  # whether the session has the plan's short TTL

    def __init__(self, world: World, number: int) -> None:
        self.id = -number
        self.world, self.history = world, world.client_history
        self.archived_share = world.plan.archived_share
        self.acknowledged = self.read = 0
        self.stopped = False  # if set, send no new requests, but keep retrying the pending ones
        self._rng = random_stream(world.plan.seed, f"client {number}")
        self._target_node = self._random_node()
        self._last_read_number = 0
        self._pending_requests: dict[RequestKey, Request[Purpose]] = {}
        self._open_session()

    @property
    def idle(self) -> bool:
        return not self._pending_requests

    @property
    def _has_session(self) -> bool:
        return self._session != NEW_SESSION and not self._is_session_rejected

    def _on_results(self, purpose: Purpose, results: list[Any]) -> None:
        """Handle the results of a successful request."""

    def _on_session_opened(self, session: int) -> None:
        self._session = session

    def _on_session_expired(self) -> None:
        raise self.world.fail("liveness", f"the session of client {self.id} has expired")

    def _random_node(self) -> NodeId:
        return self._rng.choice(list(self.world.invariants.configuration.members()))

    def _may_use_key(self, key: str) -> bool:
        """Before the first reshard, no shard checks the keys of a call."""
        model = self.world.invariants.model
        is_unchecked = isinstance(model, ShadowMachineModel) and model.shard.owned_slots is None
        return not is_unchecked or _first_owners()[slot_for_key(key)] == self.world.plan.shard

    # --- sending and retrying -----------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        self._session, self._last_sequence_number = NEW_SESSION, 0
        self._is_session_rejected = False  # the shard rejects all further commands in this session
        nonce, ttl = self._rng.getrandbits(63) or 1, self.world.plan.session_ttl_ms if self.expires else 0
        self._send((NEW_SESSION, nonce), Request(encode_open_session(nonce, ttl)))

    def _pending_commands(self) -> list[RequestKey]:
        """Return the keys of this session's pending commands."""
        return [key for key in self._pending_requests if key[0] == self._session]

    def _submit(self, calls: list[bytes], purpose: Purpose, checked: Sequence[Call] = ()) -> None:
        """Send ``calls`` under the session's next sequence number. The first ones are ``checked`` for linearizability.

        The request also acknowledges the replies to all requests older than the oldest pending one.
        """
        self._last_sequence_number += 1
        key = self._session, self._last_sequence_number
        _, first_open = min([key, *self._pending_commands()])
        data = encode_request(*key, first_open - 1, calls)
        recorded = self.history.begin(self.world, self.id, key, checked)
        is_archived = bool(self.archived_share) and self._rng.random() < self.archived_share
        self._send(key, Request(data, purpose, None, recorded, is_archived))

    def _query(self, call: bytes, how: Consistency, purpose: Purpose, checked: Sequence[Call] = ()) -> None:
        self._last_read_number += 1
        if how is Consistency.LEASE and self.world.plan.max_clock_drift is None:  # the leader would refuse it
            how = Consistency.LINEARIZABLE
        data = encode_queries(
            pack_calls([call]), how, self.world.plan.max_read_staleness if how is Consistency.STALE else 0.0
        )
        recorded = self.history.begin(self.world, self.id, None, checked)
        self._send((READ_PLACEHOLDER_SESSION_ID, self._last_read_number), Request(data, purpose, how, recorded))

    def _send(self, key: RequestKey, request: Request[Purpose]) -> None:
        if self.world.is_stopped:
            return
        self._pending_requests[key] = request
        how, data = request.consistency, request.data
        kind, node = (
            (RequestKind.COMMAND, self._target_node) if how is None else (RequestKind.READ, self._pick_read_target(how))
        )
        if request.is_archived:
            kind, data = RequestKind.READ, envelop(ArchivedCall.COMMAND, data)
        self.world.request(self.id, node, kind, data, partial(self._on_reply, key))
        self._schedule_retry(key, request, self._rng.uniform(0.5, 2.0), elsewhere=True)

    def _pick_read_target(self, consistency: Consistency) -> NodeId:
        """Pick a node to read from, favoring the leader with the lowest term, which may have been deposed."""
        dice = self._rng.random()
        if consistency in (Consistency.FOLLOWER, Consistency.STALE) and dice < 0.7:
            return self._random_node()
        if dice < 0.4 and (leaders := self.world.leaders):
            return min(leaders, key=lambda raft: raft.term).id
        return self._random_node() if dice < 0.6 else self._target_node

    def _schedule_retry(
        self, key: RequestKey, request: Request[Purpose], timeouts: float, *, elsewhere: bool = False
    ) -> None:
        """Resend a request after ``timeouts`` election timeouts, unless a reply arrives first."""
        request.attempt += 1
        attempt = request.attempt

        def again() -> None:
            if self._pending_requests.get(key) is request and request.attempt == attempt:
                if elsewhere:
                    self._target_node = self._random_node()
                self._send(key, request)

        self.world.scheduler.after(self.world.plan.election_timeout * timeouts, again)

    # --- replies ------------------------------------------------------------------------------------------------------

    def _on_reply(self, key: RequestKey, data: bytes) -> None:
        request = self._pending_requests.get(key)
        if request is None or self.world.is_stopped:
            return
        status, body = Status(data[0]), data[1:]
        if status is Status.OK:
            del self._pending_requests[key]
            self._on_success(request, body)
        elif status is Status.TOO_STALE and request.attempt >= MAX_STALE_READ_ATTEMPTS:
            del self._pending_requests[key]
        elif status in RETRYABLE_STATUSES:
            if status is Status.NOT_LEADER:
                self._target_node = decode_leader_hint(body)[0] or self._random_node()
            elif status is Status.FAILED:  # from a removed node or a witness
                self._target_node = self._random_node()
            self._schedule_retry(key, request, self._rng.uniform(0.02, 0.2))
        elif status is Status.SESSION_EXPIRED and key[0] not in self.world.invariants.model.sessions:
            self._on_session_expired()
        elif status is Status.WRONG_SHARD:
            self._on_wrong_shard(key)
        elif status is Status.REFUSED and self.world.plan.has(Feature.ARCHIVE):  # fenced, or no archive yet
            request.is_archived = self.archived_share == 1
        else:
            raise self.world.fail("exactly once", f"request {key} of client {self.id} was lost: {status}")
        if self._is_session_rejected and not self._pending_commands():
            self._open_session()

    def _on_wrong_shard(self, key: RequestKey) -> None:
        rejected = [key]
        if key[0] != READ_PLACEHOLDER_SESSION_ID:  # all later commands in the session are rejected too
            self._is_session_rejected, rejected = True, [one for one in self._pending_commands() if one >= key]
        self.world.trace.event_counts["calls rejected by a shard"] += len(rejected)
        for one in rejected:
            if recorded := self._pending_requests.pop(one).recorded:
                self.history.end(recorded, [])

    def _on_success(self, request: Request[Purpose], body: bytes) -> None:
        if request.purpose is None or request.recorded is None:
            self._on_session_opened(int.from_bytes(body, "little"))
            return
        if request.consistency is None:
            self.acknowledged += 1
            self.world.trace.event_counts["archive: archived calls"] += request.is_archived
        else:
            self.read += 1
            self.world.trace.event_counts[f"reads: {request.consistency.name.lower()}"] += 1
        results = decode_results(body)
        if Raised not in map(type, results):  # a traceback quotes only the files that this process happens to have read
            self.world.trace.hash_bytes(body)
        is_durable = request.consistency is None and (request.is_archived or not self.world.plan.has(Feature.ARCHIVE))
        self.history.end(request.recorded, results, is_durable=is_durable)
        self._on_results(request.purpose, results)


class Client(SessionClient[bool]):
    """A key-value client that sends random commands and reads, at most `Plan.max_requests_in_flight` at a time."""

    expires = True

    def __init__(self, world: World) -> None:
        super().__init__(world, len(world.clients) + 1)
        self._session_end_rng = random_stream(world.plan.seed, f"client {-self.id} leaves")
        self._send_next_and_reschedule()

    def _send_next_and_reschedule(self) -> None:
        world, rng = self.world, self._rng
        if self.stopped or world.is_stopped:
            return
        if self._has_session and len(self._pending_requests) < world.plan.max_requests_in_flight:
            if rng.random() < 0.3:
                self._begin_read()
            else:
                self.send_command()
        goes_idle = world.plan.has(Feature.ARCHIVE) and not world.faults_healed and rng.random() < 0.03
        delay = rng.uniform(1.0, 4.0) if goes_idle else rng.expovariate(1 / world.plan.think_time)
        world.scheduler.after(delay, self._send_next_and_reschedule)

    def ensure_command_in_flight(self) -> None:
        """Send a command if this client is idle and none of its commands has succeeded yet."""
        if not self.acknowledged and self.idle:
            if self._session == NEW_SESSION:
                self._open_session()
            else:
                self.send_command()

    def send_command(self) -> None:
        """Send one request that contains either one or three random commands."""
        calls = [self._draw_command() for _ in range(self._rng.choice((1, 1, 3)))]
        if self.world.plan.has(Feature.STREAMED_QUERIES):
            calls = [call for command in calls for call in self._with_reads(command)]
        if calls := self._routed(calls):
            self.send_calls(calls)

    def _with_reads(self, command: Call) -> list[Call]:
        """Return the command, and perhaps reads of its key before and after it."""
        if command.key.startswith(POISON):
            return [command]
        self.world.trace.coverage.on_use(Feature.STREAMED_QUERIES)
        read = Call(Kind.READ, command.key)
        return self._rng.choice(([command], [read, command], [command, read], [read, command, read]))

    def send_calls(self, calls: list[Call]) -> None:
        encoded = [*map(self._encode, calls)]
        plan = self.world.plan
        if plan.has(Feature.STREAMED_QUERIES) and not plan.poison_share and self._rng.random() < 0.1:
            position = self._rng.randint(1, len(calls))  # the group declines this query, and runs nothing after it
            encoded.insert(position, to_streamed(encode_call("scan", ("",), {})))
            calls = calls[:position]
        if self.world.cluster_id:  # the group can be restored, which must not repeat a token
            encoded.append(encode_call("draw_token", (calls[0].key,), {}))
        self._submit(encoded, True, calls)

    def _routed(self, calls: list[Call]) -> list[Call]:
        """Return the calls whose keys are in this shard, or sometimes all, as a stale routing table would."""
        model = self.world.invariants.model
        if not isinstance(model, ShadowMachineModel) or not self.world.plan.has(Feature.SHARDS):
            return calls
        if model.shard.owned_slots is None:  # before the first reshard there is only one table, and no shard checks it
            return [call for call in calls if self._may_use_key(call.key)]
        is_stale = self._rng.random() < 0.05
        return [call for call in calls if is_stale or model.shard.owns(slot_for_key(call.key))]

    def _draw_command(self) -> Call:
        share = self.world.plan.poison_share
        if share and not self.world.faults_healed and self._rng.random() < share:
            return self.history.make_call(Kind.WRITE, POISON, self._rng.randint(0, 3))
        return self.history.draw_command(self._rng)

    def _encode(self, call: Call) -> bytes:
        if call.kind is Kind.WRITE and self.world.plan.missing_module_share:
            call = call._replace(input=NeedsModule(self._rng.choice(MODULES), call.input))
        return to_streamed(call.encode()) if call.kind is Kind.READ else call.encode()

    def _begin_read(self) -> None:
        call, how = self.history.draw_read(self._rng), self._rng.choice(self.world.plan.consistencies)
        if self._routed([call]):
            # The history contains only linearizable operations. `Invariants.on_read_reply` checks stale reads.
            self._query(call.encode(), how, True, [] if how is Consistency.STALE else [call])

    def _on_success(self, request: Request[bool], body: bytes) -> None:
        """Handle a successful reply, then occasionally replace the session if no command is in flight.

        The request that ends the session is sent once, and its reply is ignored.
        """
        super()._on_success(request, body)
        if request.purpose is None or request.consistency is not None or self.stopped or not self._has_session:
            return
        if self._session_end_rng.random() < self.world.plan.session_end_probability and not self._pending_commands():
            ending = ClientCall(encode_close_session(self._session), RequestKind.COMMAND, lambda data, at: None)
            self.world.send(self.id, self._target_node, ending)
            self.world.trace.event_counts["sessions ended"] += 1
            self._open_session()

    def _on_session_expired(self) -> None:
        """Replace the expired session with a new one.

        Its pending requests were either applied before the expiry or never will be. A real client cannot tell which,
        but the model can, so the history stays exact.
        """
        self.world.trace.event_counts["sessions expired"] += 1
        replies = self.world.invariants.model.first_reply
        for key in self._pending_commands():
            if recorded := self._pending_requests.pop(key).recorded:
                self.history.end(recorded, decode_results(replies[key][1:]) if key in replies else [])
        self._session = NEW_SESSION
        if not self.stopped:
            self._open_session()


class CoordinatorClient(Client):
    """Adds reads, poison commands and arguments that need a module to the load of a Coordinator's workers."""

    def send_calls(self, calls: list[Call]) -> None:
        tickets: list[Any] = [call.key for call in calls]  # nobody has these, so the commands change nothing
        if self.world.plan.missing_module_share:
            tickets[0] = NeedsModule(self._rng.choice(MODULES), tickets[0])
        self._submit([encode_call("leave", (ticket,), {}) for ticket in tickets], True)

    def _begin_read(self) -> None:
        self._query(encode_call("runs", (), {}), self._rng.choice(self.world.plan.consistencies), True)


def add_client(world: World) -> Client:
    world.clients.append(client := (CoordinatorClient if world.plan.has(Feature.COORDINATION) else Client)(world))
    return client


class Upgrader(SessionClient[bool]):
    """An operator who upgrades a group's class again and again, and at the end makes sure that it has the new one."""

    def __init__(self, world: World, operator: int) -> None:
        super().__init__(world, len(world.clients) + 1)
        self._operator = operator
        self._schedule_upgrade()

    @property
    def idle(self) -> bool:
        return super().idle and self.world.invariants.model.version > 0

    def _schedule_upgrade(self) -> None:
        self.world.scheduler.after(self._rng.uniform(0.0, 0.5 if self.stopped else 5.0), self._upgrade)

    def _upgrade(self) -> None:
        version = self.world.invariants.model.version
        is_done = self.stopped and version
        # A reshard can seed a shard without keys from one that still has the old class.
        if self.world.is_stopped or (is_done and not self.world.plan.has(Feature.SHARDS)):
            return
        if not is_done and self._has_session and not self._pending_requests:
            self.world.on_operator_request(self._operator)
            packed = _pack_class(object_classes(self.world.plan)[1])
            self._submit([encode_call(UPGRADE_COMMAND, (version, packed), {})], True)
        self._schedule_upgrade()


_pack_class = cache(pack_class)
_first_owners = cache(Table.first(INITIAL_SHARDS).owner_of_slots)

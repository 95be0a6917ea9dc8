"""After any reshard, finished, interrupted or failed, every row is in exactly one shard."""

import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from itertools import count
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall, BadConfiguration, UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.formats.moves import EXPORT_SLOTS
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.sharding.moves import commands, pages
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING, DECIDE_MOVE, END_RECEIVING, READ_PAGE, STORE_PAGE
from rayraft.machine.sharding.moves.index import RowIndex
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, slot_for_key
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, encode_table
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.sharding import transfer
from tests.machine.pickling.test_fallback import Broken, Point
from tests.machine.shards import Shards, use_hash_slots
from tests.machine.support import for_both_stores, run

USERS = [f"user-{number}" for number in range(16)]


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 5_000)
    monkeypatch.setattr(pages, "MAX_PAGE_ROWS", 4)
    monkeypatch.setattr(transfer, "DELETE_BATCH_ROWS", 5)


@pytest.fixture
def _few_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reshard takes the same steps with fewer hash slots, and each step costs much less."""
    use_hash_slots(monkeypatch, 256)


@rayraft.by_key("rows", "seen")
class Mail:
    def __init__(self) -> None:
        self.rows: Any = {}
        self.seen: set[Any] = set()

    @rayraft.command(key="user")
    def put(self, user: str, key: Any, value: Any) -> None:
        self.rows[key] = value

    @rayraft.command(key="user")
    def see(self, user: str, key: Any) -> None:
        self.seen.add(key)

    @rayraft.command(key="user")
    def append(self, user: str, key: Any) -> None:
        self.rows[key].append(user)

    @rayraft.command(key="user")
    def put_unreadable(self, user: str) -> None:
        self.rows[user, "error"] = UnreadableError(user, "failed")

    @rayraft.command(key="user", atomic=True)
    def fail(self, user: str) -> None:
        self.rows[user, "undone"] = 1
        del self.rows[user, 0]
        raise ValueError

    @rayraft.query(key="user")
    def get(self, user: str, key: Any) -> Any:
        return self.rows.get(key)


class MailOnDisk(Mail):
    def __init__(self) -> None:
        super().__init__()
        self.rows = rayraft.DiskDict()


class UnreadableError(Exception):
    def __init__(self, job: str, reason: str) -> None:
        super().__init__(f"{job}: {reason}")


@dataclass
class Letter:
    text: str


@dataclass
class Parcel:
    text: str


for_both_mails = pytest.mark.parametrize("cls", [Mail, MailOnDisk])


def filled(cls: type, shard_count: int = 1) -> Shards:
    shards = Shards(cls, shard_count)
    for user in USERS:
        for number in range(3):
            shards.call("put", user, (user, number), [user])
    return shards


def assert_conserved(shards: Shards) -> None:
    held = Counter(key for machine in shards.machines for key in machine._object.rows)
    for user in USERS:
        for number in range(3):
            assert (held[user, number], shards.call("get", user, (user, number))) == (1, [user])


def pause_before(shards: Shards, method: str, shard_count: int = 2) -> Callable[[], object]:
    """Reshard up to the first such step, and return the function that continues."""
    steps = shards.steps(shard_count, first_slots=HASH_SLOT_COUNT)
    next(step for step in steps if step.method == method)
    return lambda: list(steps)


def moving_user(shards: Shards) -> str:
    return next(user for user in USERS if shards.owner(user) is None)


def staying_user(shards: Shards) -> str:
    return next(user for user in USERS if shards.owner(user) is not None)


@pytest.mark.long
@for_both_mails
@pytest.mark.usefixtures("_few_slots")
@pytest.mark.parametrize("then", ["resume", "go back", "abort"])
def test_a_reshard_can_be_interrupted_at_every_step(cls: type, then: str) -> None:
    for steps in count(1):
        shards = filled(cls)
        shards.reshard(2, dies_after=steps)
        if shards.table.settled and shards.table.groups == 2:
            break
        if steps % 2:
            shards.restart()
        if then == "abort":
            shards.abort()
        else:
            shards.reshard(2 if then == "resume" else 1)
            assert shards.table.settled
        assert_conserved(shards)
    assert steps > 20


@pytest.mark.long
@for_both_mails
@pytest.mark.usefixtures("_few_slots")
def test_two_concurrent_reshards_to_the_same_size_lose_no_rows(cls: type) -> None:
    for lead in range(8):
        shards = filled(cls)
        first, second = shards.steps(3), shards.steps(3)
        for _ in range(lead * 3):
            next(first)
        while [step for operator in (first, second) if (step := next(operator, None))]:
            pass
        assert shards.table.settled
        assert_conserved(shards)


@pytest.mark.long
@for_both_mails
@pytest.mark.usefixtures("_few_slots")
def test_rows_written_during_a_reshard_end_up_in_the_shard_that_owns_their_key(cls: type) -> None:
    shards, written = filled(cls), []

    def write() -> None:
        for user in filter(shards.owner, USERS[:6]):
            if shards.owner(user).services.shard.owned_slots != bytearray(HASH_SLOT_COUNT):
                written.append((user, f"{{{user}}}/{len(written)}"))
                shards.call("put", *written[-1], 1)
                shards.call("see", *written[-1])

    shards.reshard(3, write)
    assert all(shards.call("get", *row) == 1 and row[1] in shards.owner(row[0])._object.seen for row in written)
    assert sum(len(machine._object.rows) for machine in shards.machines) == len(written) + 3 * len(USERS)


@for_both_mails
def test_command_rolled_back_during_a_reshard_does_not_lose_or_duplicate_rows(cls: type) -> None:
    shards = filled(cls)

    def fail() -> None:
        for user in filter(shards.owner, USERS[:4]):
            with pytest.raises(ValueError, match=r"^$"):
                shards.call("fail", user)

    shards.reshard(2, fail)
    assert_conserved(shards)


def test_rows_that_cannot_be_unpickled_still_move_between_shards() -> None:
    shards = filled(MailOnDisk)
    for user in USERS:
        shards.call("put_unreadable", user)
    shards.reshard(3)
    assert_conserved(shards)
    assert all((user, "error") in shards.owner(user)._object.rows for user in USERS)


def test_moved_values_keep_their_classes_even_if_shards_use_different_class_ids() -> None:
    shards = Shards(MailOnDisk, 2)
    kinds = {user: (Letter, Parcel)[:: 1 if shards.owner(user) is shards.machines[0] else -1] for user in USERS}
    for user, (first, second) in kinds.items():
        shards.call("put", user, user, [first("a"), second("b")])
    for shard_count in (3, 1, 4, 2):
        shards.reshard(shard_count)
        shards.restart()
        assert all(
            shards.call("get", user, user) == [first("a"), second("b")] for user, (first, second) in kinds.items()
        )


@for_both_mails
def test_reshard_splits_the_rows_of_one_large_shard_key_into_size_limited_commands(
    cls: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer, "PAGE_BYTES", 2_000)
    monkeypatch.setattr(transfer, "FRAGMENT_BYTES", 5_000)
    shards, values = Shards(cls), {("a", number): bytes([number]) * 30 * number**2 for number in range(30)}
    for key, value in values.items():
        shards.call("put", "a", key, value)
    restarts = count()
    shards.reshard(2, lambda: next(restarts) % 7 or shards.restart())
    assert dict(shards.machines[1]._object.rows) == values
    assert not shards.machines[0]._object.rows
    assert shards.largest_command == 5_000


@pytest.mark.parametrize("value", [threading.local(), Point(1, 2), Broken()], ids=["pickling", "unpickling", "hook"])
def test_failed_reshard_loses_no_rows_and_can_be_reverted(value: Any) -> None:
    shards = filled(Mail)
    shards.machines[0]._object.rows["a"] = value
    with pytest.raises(BadCall, match=r"Mail.rows\['a'\] cannot move|cannot be loaded in their new shard"):
        shards.reshard(2)
    assert_conserved(shards)
    shards.reshard(1)
    assert_conserved(shards)
    assert shards.machines[0]._object.rows["a"] is value


@for_both_mails
def test_source_shard_keeps_its_rows_if_the_target_is_missing_one(cls: type, monkeypatch: pytest.MonkeyPatch) -> None:
    def store_all_but_one(obj: Any, services: Any, page: pages.Page) -> None:
        pages.store_page(obj, services, page)
        for key in [key for name, keys in page.row_keys() if name == "rows" for key in keys][:1]:
            del obj.rows[key]

    shards = filled(cls)
    monkeypatch.setattr(commands, "store_page", store_all_but_one)
    with pytest.raises(BadCall, match="changed during each of 5 attempts"):
        shards.reshard(2)
    assert_conserved(shards)


@for_both_mails
def test_move_is_retried_if_the_source_rows_change_after_the_copy(cls: type) -> None:
    shards = filled(cls)
    resume = pause_before(shards, DECIDE_MOVE)
    user, source = moving_user(shards), shards.machines[0]
    with source.rows.writable():
        source._object.rows[user, "late"] = 1
    resume()
    assert shards.table.last == 2
    assert shards.call("get", user, (user, "late")) == 1


def test_reshard_fails_if_its_row_index_is_missing_a_row_stored_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = filled(MailOnDisk)
    monkeypatch.setattr(RowIndex, "_on_write", lambda *_: None)
    resume = pause_before(shards, READ_PAGE)
    shards.call("put", user := staying_user(shards), (user, "late"), 1)
    with pytest.raises(AssertionError, match="does not account for every row"):
        resume()


# --- stray writes -----------------------------------------------------------------------------------------------------


@for_both_mails
@pytest.mark.parametrize(
    ("call", "row"),
    [
        (("put", "ann", "ann/7", 1), r"put for the key 'ann' wrote rows\['ann/7'\]"),
        (("put", "ann", None, 1), r"put for the key 'ann' wrote rows\[None\]"),
        (("put", "ann", (USERS[0], 0), [USERS[0]]), r"put for the key 'ann' wrote rows\[\('user-0', 0\)\]"),
        (("append", "ann", "bob"), r"append for the key 'ann' wrote rows\['bob'\]"),
        (("see", "ann", "bob"), r"see for the key 'ann' wrote seen\['bob'\]"),
    ],
)
@pytest.mark.usefixtures("latest_rules")
def test_reshard_is_rejected_after_a_command_wrote_a_row_outside_its_own_shard_key(
    cls: type, call: Any, row: str
) -> None:
    shards = filled(cls)
    shards.call("put", "bob", "bob", [])
    shards.restart()
    before = shards.machines[0]._object.rows[USERS[0], 0]
    if cls is MailOnDisk and call[-1] == before:  # an equal value is not a write on disk
        call = (*call[:-1], 0)
    shards.call(*call)
    shards.restart()
    with pytest.raises(BadCall, match=row):
        shards.reshard(2)
    assert shards.table.version == 0
    shards.call(*call)


@for_both_mails
def test_row_written_outside_its_commands_shard_key_stays_readable_while_shards_merge(cls: type) -> None:
    def read() -> None:
        assert shards.owner("a") is None or shards.call("get", "a", "b") == 1

    shards = Shards(cls, 2)
    shards.call("put", "a", "b", 1)
    shards.reshard(1, read)
    assert shards.machines[0]._object.rows["b"] == 1


def test_recording_that_a_command_wrote_outside_its_shard_key_does_not_change_the_digest() -> None:
    watched, unwatched = Shards(Mail), Shards(Mail)
    watched.call("put", "ann", "ann/7", 1)
    unwatched.machines[0]._object.rows["ann/7"] = 1
    assert watched.machines[0].digest() == unwatched.machines[0].digest()


@for_both_mails
@pytest.mark.usefixtures("latest_rules")
def test_reading_or_deleting_rows_of_another_shard_key_does_not_block_a_reshard(cls: type) -> None:
    @rayraft.by_key("rows")
    class Cache(cls):
        @rayraft.command(key="user")
        def evict(self, user: str) -> Any:
            self.rows.popitem()
            return self.rows[USERS[0], 0]

    shards = filled(Cache)
    shards.call("evict", "ann")
    shards.reshard(2)


@for_both_mails
def test_old_entry_that_writes_a_row_outside_its_shard_key_raises_only_during_a_reshard(cls: type) -> None:
    shards = filled(cls)
    resume = pause_before(shards, STORE_PAGE)
    stays, moves = staying_user(shards), moving_user(shards)
    with pytest.raises(BadCall, match="is not allowed during a reshard"):
        shards.call("put", stays, (moves, "stray"), 1)
    resume()
    assert_conserved(shards)
    shards.call("put", stays, (moves, "stray"), 2)
    assert shards.call("get", stays, (moves, "stray")) == 2


@for_both_mails
def test_reshard_rejects_and_names_a_row_that_is_in_the_wrong_shard(cls: type) -> None:
    shards = filled(cls, 2)
    with shards.machines[1].rows.writable():
        shards.machines[1]._object.rows["d"] = "written by an older version"
    for shard_count in (1, 3):
        with pytest.raises(BadCall, match=r"rows\['d'\] is in shard 1, which does not own its key"):
            shards.reshard(shard_count)


def test_reshard_succeeds_after_a_migration_gives_rows_the_correct_shard_key() -> None:
    class Tagged(Mail):
        @classmethod
        def __rayraft_migrate__(cls, old: Mail) -> Tagged:
            new = cls()
            new.rows = {tuple(key.split("/")): value for key, value in old.rows.items()}
            return new

    shards = Shards(Mail, 2)
    shards.call("put", "ann", "ann/7", 1)
    for machine in shards.machines:
        run(machine, UPGRADE_COMMAND, 0, pack_class(Tagged))
    shards.cls = Tagged
    shards.reshard(3)
    assert shards.call("get", "ann", ("ann", "7")) == 1


@for_both_mails
def test_moved_rows_replace_the_constructor_rows_of_a_new_shard(cls: type) -> None:
    class Seeded(cls):
        def __init__(self) -> None:
            super().__init__()
            self.rows.update(dict.fromkeys(USERS, 0))

    shards = Shards(Seeded)
    for user in USERS:
        shards.call("put", user, user, 1)
    for shard_count in (3, 2, 1):
        shards.reshard(shard_count)
        assert [shards.call("get", user, user) for user in USERS] == [1] * len(USERS)


# --- other features ---------------------------------------------------------------------------------------------------


def test_class_upgrade_and_reshard_are_each_rejected_while_the_other_is_in_progress() -> None:
    class Next(Mail):
        def helper(self) -> None: ...

    shards = filled(Mail)
    resume = pause_before(shards, END_RECEIVING)
    with pytest.raises(UpgradeFailed, match="keys are moving"):
        run(shards.machines[1], UPGRADE_COMMAND, 0, pack_class(Next))
    resume()
    run(shards.machines[1], UPGRADE_COMMAND, 0, pack_class(Next))
    with pytest.raises(BadCall, match=r"shard 1 runs Next .*, but shard 0 runs Mail"):
        shards.reshard(1)
    assert_conserved(shards)


@for_both_mails
def test_rows_do_not_move_to_a_shard_that_defines_their_class_differently(cls: type) -> None:
    shards = Shards(cls, 2)
    shards.call("put", "a", "a", Letter("hello"))
    changed = make_dataclass("Letter", ["text", "stamp"], namespace={"__module__": __name__})
    shards.machines[0].mover.bind(shards.machines[0]._object, {(__name__, "Letter"): changed})
    with pytest.raises(BadCall, match=r"one shard stores Letter \(.*but another has Letter"):
        shards.reshard(1)
    assert shards.call("get", "a", "a") == Letter("hello")


def test_rows_move_between_a_dict_and_a_disk_dict() -> None:
    shards = filled(Mail, 2)
    machine = shards.machines[1]
    with machine.rows.writable():
        machine._object.rows = rayraft.DiskDict(machine._object.rows)
    for shard_count in (3, 2, 1):
        shards.reshard(shard_count)
        assert_conserved(shards)


@for_both_stores
@pytest.mark.parametrize("step", [READ_PAGE, DECIDE_MOVE, END_RECEIVING])
@pytest.mark.parametrize("is_aborted", [False, True])
def test_key_whose_ttl_ends_while_it_moves_between_shards_expires_exactly_once(
    store_class: type, step: str, is_aborted: bool
) -> None:
    def fire_timers() -> None:
        for machine in shards.machines:
            for number in machine.services.timers.due_timer_ids(10_000):
                run(machine, FIRE_TIMER_COMMAND, number)

    shards = Shards(store_class)
    shards.call("put", "a", 1, ttl=3.0)
    shards.call("put", "{a}/later", 1, ttl=60.0)
    version = shards.call("version", "{a}/later")
    resume = pause_before(shards, step)
    fire_timers()
    shards.abort() if is_aborted else resume()
    fire_timers()
    assert shards.table.last == 1
    assert (shards.call("get", "a"), shards.call("version", "{a}/later")) == (None, version)
    assert [call.due for each in shards.machines for call in each.services.timers.pending_calls.values()] == [65_000]


@for_both_stores
def test_oversized_move_begun_by_an_older_version_completes_in_chunks(
    store_class: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer, "FRAGMENT_BYTES", 5_000)
    shards = Shards(store_class)
    shards.call("put", "a", bytes(20_000))
    next(step for step in shards.steps(2) if len(shards.table.joined) == 2)
    table = shards.table
    move = table.next_move(HASH_SLOT_COUNT)
    assert slot_for_key("a") in move.slots
    run(shards.machines[0], ROUTING_TABLE, table.version, encode_table(table.begun(move)))
    run(shards.machines[0], EXPORT_SLOTS, move.number, move.slots)
    shards.restart()
    shards.reshard(1)
    assert shards.call("get", "a") == bytes(20_000)
    assert shards.largest_command == 5_000


@for_both_stores
def test_key_written_during_a_reshard_by_a_transaction_with_a_scan_reaches_its_new_shard(store_class: type) -> None:
    shards = Shards(store_class)
    shards.call("version", "a")
    resume = pause_before(shards, BEGIN_SENDING)
    assert run(shards.machines[0], "commit", {}, {"": []}, {"a": 1}, [])
    resume()
    assert shards.owner("a") is shards.machines[1]
    assert shards.call("get", "a") == 1


def test_reshard_rejects_a_class_that_overrides_private_move_hooks() -> None:
    class Hooked(rayraft.KeyValue):
        def __rayraft_leave__(self, keys: Any) -> Any: ...

    with pytest.raises(BadConfiguration, match="overrides the private method __rayraft_leave__"):
        Shards(Hooked).reshard(2)


def test_set_member_added_on_the_source_shard_is_not_deleted_with_the_moved_rows() -> None:
    shards = filled(MailOnDisk)
    resume = pause_before(shards, commands.DELETE_ROWS)
    source, member = shards.machines[0], moving_user(shards)
    shards.call("see", staying_user(shards), member)
    resume()
    assert member in source._object.seen

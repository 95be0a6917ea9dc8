"""One generated life of an object: starts, upgrades, reshards, restores and lost shards, against a plain instance."""

import copy
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from rayraft.errors import BadCall, LostDisk, RayraftError, UpgradeFailed, WrongDirectory
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.routing_table import SLOT_IN_TRANSIT
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.sharding.operations import ShardCommand
from rayraft.sharding.upgrading import ApplyUpgrade
from tests.model.case import MAX_OPERATOR_STEPS, MAX_SHARDS, SeededCase
from tests.model.deployment import Deployment, Task
from tests.model.programs import Client
from tests.model.shop import Release

CUSTOMERS = [f"customer-{number}" for number in range(10)]
MIGRATION_ERROR, MERGE_ADVICE = "NoneType", "__rayraft_merge__"


class Lifecycle(SeededCase):
    """The seed determines the class, every action, and the step at which an operator pauses or dies.

    1. Every reply, and the union of the shards' rows and counters, equals that of the plain instance.
    2. Every shard that serves keys runs the last release that was reported as deployed, or the one being deployed.
    3. A start that lacks a shard's data fails, and an undisturbed start with all data succeeds.
    4. An undisturbed operator finishes what others have left, and is refused only for a fault of the class.
    5. A migration that fails on existing data changes no shard.
    """

    def __init__(self, seed: int, clients: Callable[[Any], Client]) -> None:
        super().__init__(seed)
        self._clients = clients
        self._deployed = self._wanted = Release.draw(self._rng)
        self._needs_correction = False
        self.shards_argument = self._rng.choice((None, None, 1, 2, 3))
        self._tasks: dict[Task, Any] = {}  # each with the operation that it is about to execute
        self._upgrades: list[Task] = []
        self._late_commands: list[Any] = []
        self._original: Deployment | None = None  # of a restored object
        self.trace.append(f"{self._wanted}, shards={self.shards_argument}")

    def _run(self) -> None:
        rng = self._rng
        self._plain, self._initial_class = self._wanted.plain_instance(), self._clients(self._wanted).initial_class
        self._object = Deployment(rng, self._initial_class, is_root=self.shards_argument is None)
        self._start()
        for _ in range(6):
            self._order()
        always = {self._order: 5, self._advance: 6, self._begin_reshard: 2, self._begin_upgrade: 2}
        sometimes = {
            self._ban: 1,
            self._kill: 1,
            self._deliver_late_command: 1,
            self._supervise: 1,
            self._reshard_alone: 1.5,
            self._upgrade_alone: 2,
            self._disturb_upgrade: 2,
            self._restart: 1,
            self._restore: 0.7,
            self._lose_shard: 1.5,
        }
        weights = always | {action: weight for action, weight in sometimes.items() if rng.random() < 0.7}
        for action in rng.choices(list(weights), list(weights.values()), k=rng.randint(8, 22)):
            action()
            self._check()
        self._reshard_alone()
        for customer in CUSTOMERS:
            self._call("order", customer, 1)
        self._check()

    # --- calls --------------------------------------------------------------------------------------------------------

    def _order(self) -> None:
        self._call("order", self._rng.choice(CUSTOMERS), self._rng.randint(1, 99))

    def _ban(self) -> None:
        self._call("ban", f"banned-{self._rng.randrange(10)}")

    def _call(self, method: str, customer: str, *args: Any) -> None:
        """Offer a call to every shard that has moved keys, as clients with outdated tables would."""
        self._log(method, customer, *args)
        owner, replies = self._object.table.owner_of_slots()[slot_for_key(customer)], []
        for number in sorted(self._object.running):
            if number == owner or self._object.shard(number).leader.shard.owned_slots is not None:
                with suppress(Elsewhere):
                    replies.append(self._object.shard(number).command(method, customer, *args))
        if replies or owner != SLOT_IN_TRANSIT:
            expected = getattr(self._plain, method)(customer, *args)
            assert replies == [expected], f"1: the replies are {replies}, not {expected}"

    def _releases(self) -> set[int]:
        owners = {*self._object.table.owner_of_slots()} - {SLOT_IN_TRANSIT}
        return {self._object.shard(number).broadcast_query("release") for number in owners}

    def _check(self) -> None:
        table, allowed = self._object.table, {self._deployed.number, self._wanted.number}
        assert self._releases() <= allowed, f"2: the shards run the releases {self._releases()}, not {allowed}"
        if table.move is None:
            books = [self._object.shard(number).broadcast_query("books") for number in {*table.owner_of_slots()}]
            rows, collected = self._plain.books()
            found = sorted(row for each, _ in books for row in each.items())
            assert found == sorted(rows.items()), f"1: the rows are {found}, not {sorted(rows.items())}"
            assert (total := sum(each for _, each in books)) == collected, f"1: the total is {total}, not {collected}"

    # --- concurrent operators -----------------------------------------------------------------------------------------

    def _step(self, task: Task, count: int) -> bool:
        """Run up to ``count`` operations, and return whether the task has finished."""
        for _ in range(count):
            if (operation := self._tasks.pop(task, None)) is not None:
                self.trace.append(f"  {task.__name__}: {_describe(operation)}")
            try:
                self._tasks[task] = next(task)
            except StopIteration:
                return True
        return False

    def _finish(self, task: Task) -> None:
        assert self._step(task, MAX_OPERATOR_STEPS), "4: the operator never finishes"

    def _advance(self, task: Task | None = None, count: int = 0) -> None:
        if task or self._tasks:
            try:
                count = count or self._rng.randint(1, self._rng.choice((3, 15, 60)))
                self._step(task or self._rng.choice(list(self._tasks)), count)
            except RayraftError as error:  # it may have had a rival
                self._log("refused", str(error))

    def _kill(self) -> None:
        if self._tasks:
            operation = self._tasks.pop(task := self._rng.choice(list(self._tasks)))
            self._log(f"{task.__name__.strip('_')} killed")
            self._late_commands += [operation] if isinstance(operation, ShardCommand | ApplyUpgrade) else []

    def _deliver_late_command(self) -> None:
        if self._late_commands:
            command = self._late_commands.pop(self._rng.randrange(len(self._late_commands)))
            self._log("late command", _describe(command))
            with suppress(RayraftError):
                self._object.apply(command)

    def _quiesce(self) -> None:
        while self._tasks:
            self._rng.choice((self._kill, self._advance))()
        while self._late_commands:
            self._deliver_late_command()

    def _supervise(self) -> None:
        """Stop the removed shards, whose disks may be deleted, and resume an upgrade."""
        if (table := self._object.table).settled:
            for number in sorted(self._object.running - {*range(table.groups)}):
                self._log("removed shard stopped", number)
                self._object.running.remove(number)
                if self._rng.random() < 0.3:
                    del self._object.disks[number]
        self._advance(self._object.finish_upgrade())

    # --- reshards and upgrades ----------------------------------------------------------------------------------------

    def _draw_shard_count(self) -> int:
        table = self._object.table
        count = self._rng.choice([n for n in range(1, MAX_SHARDS + 1) if n != table.groups or not table.settled])
        self._log("reshard" if self._object.shard(0).leader.shard.initial_shard_count else "shard a plain group", count)
        return count

    def _begin_reshard(self) -> None:
        self._advance(self._object.reshard(self._draw_shard_count()))

    def _reshard_alone(self) -> None:
        self._quiesce()
        try:
            self._finish(self._object.finish_upgrade())
        except UpgradeFailed as error:
            if MIGRATION_ERROR not in str(error):
                raise
            self._upgrade_alone()
        count = self._draw_shard_count()
        try:
            self._finish(self._object.reshard(count))
        except BadCall as error:
            self._accept_missing_hook(error)
        else:
            assert (self._object.table.settled, self._object.table.groups) == (True, count), "4: it is incomplete"
            assert len(self._releases()) == 1, "2: keys have moved between releases"
        assert self._object.table.move is None, "4: keys are still unavailable"

    def _accept_missing_hook(self, error: BadCall) -> None:
        if self._deployed.merges or MERGE_ADVICE not in str(error):
            raise error
        self._log("shrink refused")

    def _deploy(self, action: Callable[[Client], Task]) -> Task:
        """Retry the last release until it is reported as deployed. Correct its migration if an error asks for that."""
        if not any(task in self._tasks for task in self._upgrades):  # which would go back to their own release
            if self._wanted == self._deployed:
                self._wanted = self._wanted.draw_successor(self._rng)
            elif self._needs_correction:
                self._log("partial migration corrected" if len(self._releases_on_disk()) > 1 else "migration corrected")
                self._wanted = replace(self._wanted, handles_bans=True)
            self._needs_correction = False
        self._log("deploy", *vars(self._wanted).values())
        self._upgrades.append(task := self._upgrade(action(self._clients(self._wanted))))
        return task

    def _upgrade(self, task: Task) -> Task:
        try:
            yield from task
        except UpgradeFailed as error:
            self._needs_correction |= MIGRATION_ERROR in str(error)
            raise
        self._log("deployed")
        self._deployed = self._wanted

    def _releases_on_disk(self) -> set[int]:
        return {
            self._object.disks[number].broadcast_query("release") for number in range(len(self._object.table.joined))
        }

    def _begin_upgrade(self) -> None:
        self._advance(self._deploy(self._object.upgrade))

    def _disturb_upgrade(self) -> None:
        """Act between the dry runs and the last commit, which random pauses rarely hit."""
        task = self._deploy(self._object.upgrade)
        self._advance(task, 1)
        while task in self._tasks and not (isinstance(self._tasks[task], ApplyUpgrade) and self._rng.random() < 0.7):
            self._advance(task, 1)
        self._rng.choice((self._ban, self._ban, self._overtake, self._restore, self._restart))()
        if task in self._tasks:
            self._advance(task, MAX_OPERATOR_STEPS)

    def _overtake(self) -> None:
        self._advance(self._object.reshard(self._draw_shard_count()), MAX_OPERATOR_STEPS)

    def _upgrade_alone(self) -> None:
        self._quiesce()
        self._finish(self._object.abort_move())
        before = self._releases_on_disk()
        try:
            self._finish(self._deploy(self._object.upgrade))
        except UpgradeFailed:
            if not self._needs_correction:
                raise
            assert self._releases_on_disk() == before, "5: a failed upgrade has changed a shard"
            self._finish(self._deploy(self._object.upgrade))

    # --- starts and restores ------------------------------------------------------------------------------------------

    def _stop(self) -> None:
        while self._tasks:
            self._kill()
        self._deliver_late_command()
        self._late_commands.clear()
        self._log("stop")
        self._object.running.clear()

    def _interrupt(self, task: Task) -> None:
        """Kill a start at some step. The shards that it has opened may keep running."""
        self._advance(task, self._rng.randint(1, self._rng.choice((8, 12, 60))))
        self._kill()
        self._rng.choice((self._stop, self._deliver_late_command))()

    def _start(self) -> None:
        while self._rng.random() < 0.4:
            self._interrupt(self._object.start(self.shards_argument))
        self._log("start")
        self._finish(self._object.start(self.shards_argument))

    def _restart(self) -> None:
        self._stop()
        if self._rng.random() < 0.5:
            self._log("start with an edited class")
            self._interrupt(self._deploy(lambda client: self._object.start(self.shards_argument, client)))
        self._start()

    def _lose_shard(self) -> None:
        """Start without a shard's volume, or with that of the object that this one is a copy of."""
        if self._object.table.groups == 1 or len(self._object.table.joined) == 1:
            return
        self._stop()
        disks, number = self._object.disks, self._rng.randrange(len(self._object.table.joined))
        volume = disks.pop(number)
        if number and self._original and number in self._original.disks:
            disks[number] = self._original.disks[number]
        self._log("foreign shard" if number in disks else "lost shard", number)
        with suppress(LostDisk, WrongDirectory):
            self._finish(self._object.start(self.shards_argument))
            raise AssertionError(f"3: the object has started without shard {number}")
        disks[number] = volume
        self._start()

    def _restore(self) -> None:
        """Back up one shard at a time while the operators continue, and go on with a restored copy."""
        table, deployed, backup = self._object.table, self._deployed, []
        for number in range(table.groups if table.settled else 0):
            self._log("back up", number)
            backup.append(self._object.shard(number).leader.snapshot())
            self._advance()
        if not backup or self._object.table.version != table.version:
            return
        plain = copy.deepcopy(self._plain)
        self._order()
        self._stop()
        self._plain, self._deployed, self._original, self.shards_argument = plain, deployed, self._object, None
        shards = self._rng.choice((None, None, *range(1, MAX_SHARDS + 1)))
        for is_interrupted in [True] * self._rng.choice((0, 3, 3)) + [False]:
            self._log("restore", shards)
            is_root = self._original.is_single_group and shards is None
            self._object = Deployment(self._rng, self._initial_class, is_root=is_root)
            if self._try_restore(self._object.start(shards, backup=backup), is_interrupted):
                break
        self._check()
        if self._rng.random() < 0.3:
            self._lose_shard()

    def _try_restore(self, task: Task, is_interrupted: bool) -> bool:
        """Return whether the copy serves. Otherwise the user must restore it again."""
        try:
            if is_interrupted:
                self._interrupt(task)
                if not self._object.disks:
                    return False
                task = self._object.start(None)
            self._finish(task)
        except LostDisk, WrongDirectory:
            if not is_interrupted:
                raise
            self._log("unfinished restore refused")
            return False
        except BadCall as error:
            self._accept_missing_hook(error)
            self._start()
        self._log("interrupted restore finished" if is_interrupted else "restored")
        return True


def _describe(operation: Any) -> str:
    name = operation.method.strip("_").removeprefix("rayraft_") if isinstance(operation, ShardCommand) else ""
    return " ".join([name or type(operation).__name__, *map(str, operation[:1])])

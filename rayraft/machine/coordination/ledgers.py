"""The progress ledgers of batch jobs: which parts are done, and which workers hold the others."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec.structs import astuple, replace

from rayraft.machine.coordination.places import process_of
from rayraft.machine.coordination.retries import Retrying

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

Part: TypeAlias = tuple[Hashable, int]  # (key, attempt count)
Todo: TypeAlias = "OrderedDict[Hashable, int]"  # key -> attempt count; a plain dict is slow to pop from the front
SHARED: Final = ""  # the default work list, also used for parts that are added individually
Worker: TypeAlias = tuple[float | None, str | None, int | None]  # (TTL, work list, failure limit)
PATIENCE: Final = 8  # failures after which workers stop waiting for a part, though it is still retried


class Ledger(Retrying):
    """The parts of one batch job.

    Each client has a work list of the parts that it needs done. Several lists can exist at once.

    1. A part is pending, held by one ticket, backing off, dead-lettered or done. Its state is the same in all lists.
    2. A worker with a list gets only the parts on that list. A released part is retried after all others.
    3. Workers wait only while a part that they could get is in progress or backing off, and has not failed too often.
    4. A worker without a list gets parts from every list that is not superseded. A newer list supersedes those with
       which it shares a part.
    """

    doing: dict[str, Part] = {}  # by ticket
    done: dict[Hashable, str | None] = {}  # part -> one of the lists that contained it
    todo: dict[str, Todo] = {}  # by list
    workers: dict[str, Worker] = {}  # waiting workers
    away: dict[Hashable, tuple[int, tuple[str, ...]]] = {}  # neither pending nor done: (attempt count, lists)
    replaced: dict[str, None] = {}  # superseded lists
    sizes: dict[str, int] = {}  # the number of parts in each list

    # --- work lists ---------------------------------------------------------------------------------------------------

    def plan(self, keys: list[Hashable], name: str, size: int | None, coord: Coordinator) -> None:
        """Add a batch job's unfinished work items to a work list. For a new list, ``size`` is its total length."""
        todo = self.todo.setdefault(name, OrderedDict())
        self.replaced.pop(name, None)
        others = {each for each in self._lists(None) if each != name} if size is not None else set()
        added = 0
        for key in keys:
            if others:
                shared = {each for each in others if self._has(each, key)}
                self.replaced.update(dict.fromkeys(sorted(shared)))
                others -= shared
            if key in self.away:
                begun, lists = self.away[key]
                if name not in lists:
                    self.away[key] = begun, (*lists, name)
                    added += 1
            elif key not in self.done and key not in todo:
                todo[key] = next((each[key] for each in self.todo.values() if key in each), 0)
                added += 1
        self.sizes[name] = self.sizes.get(name, 0) + added if size is None else size
        if not todo:
            del self.todo[name]
        self._hand_out(coord)

    def _has(self, name: str, key: Hashable) -> bool:
        return (
            key in self.todo.get(name, ())
            or (key in self.done and (self.done[key] or SHARED) == name)
            or (key in self.away and name in self.away[key][1])
        )

    def _lists(self, name: str | None) -> list[str]:
        """Return the work lists that a worker takes items from: ``name``, or all current lists if it is None."""
        return [name] if name is not None else [each for each in self.sizes if each not in self.replaced]

    def _awaited(self, name: str | None) -> bool:
        """Return whether a worker may still get a work item, from the given work list or from any list."""
        lists = {*self._lists(name)}
        return any(
            key not in self.aside
            and (key not in self.resting or self.failures[key][0] < PATIENCE)
            and not lists.isdisjoint(own)
            for key, (_, own) in self.away.items()
        )

    # --- taking parts -------------------------------------------------------------------------------------------------

    def take(
        self,
        ticket: str,
        ttl: float | None,
        wait: bool,
        coord: Coordinator,
        limit: int | None = None,
        name: str | None = None,
    ) -> list[Any] | bool | None:
        """Claim a work item. Return it with its attempt count, None if the caller must wait, or False if there
        is none.
        """
        worker = ttl, name, limit
        if (part := self._give(ticket, worker, coord)) is not None:
            return part
        if not wait or not self._awaited(name):
            return False
        self.workers[ticket] = worker
        return None

    def _give(self, ticket: str, worker: Worker, coord: Coordinator) -> list[Any] | None:
        ttl, name, limit = worker
        todo = next((self.todo[each] for each in self._lists(name) if each in self.todo), None)
        if todo is None:
            return None
        key, begun = next(iter(todo.items()))
        self._take_out(key, begun + 1)
        self.doing[ticket] = key, begun + 1
        if limit:
            self.limits[ticket] = limit
        coord.begin(ticket, ttl)
        return [key, begun + 1]

    def _take_out(self, key: Hashable, begun: int) -> None:
        lists = tuple([name for name, todo in self.todo.items() if key in todo])
        self.away[key] = begun, lists
        for name in lists:
            del self.todo[name][key]
            if not self.todo[name]:
                del self.todo[name]

    def _come_back(self, key: Hashable, *, first: bool = False) -> None:
        begun, lists = self.away.pop(key)
        for name in lists:
            todo = self.todo.setdefault(name, OrderedDict())
            todo[key] = begun
            if first:
                todo.move_to_end(key, last=False)

    def _hand_out(self, coord: Coordinator) -> None:
        """Give each waiting worker a work item, or notify it that none remain."""
        if not self.workers:
            return
        awaited: dict[str | None, bool] = {}
        for ticket, worker in [*self.workers.items()]:
            if (part := self._give(ticket, worker, coord)) is not None:
                del self.workers[ticket]
                coord.tell(ticket, part)
                awaited.clear()
                continue
            name = worker[1]
            if name not in awaited:
                awaited[name] = self._awaited(name)
            if not awaited[name]:
                del self.workers[ticket]
                coord.tell(ticket, False)
                coord.end(ticket)

    # --- finishing parts ----------------------------------------------------------------------------------------------

    def finish(self, ticket: str, coord: Coordinator) -> bool:
        """Mark the caller's work item as done. Return False if the caller no longer holds it."""
        part = self.doing.pop(ticket, None)
        if part is None:
            return False
        self.limits.pop(ticket, None)
        self._mark_done(part[0])
        coord.end(ticket)
        self._hand_out(coord)
        return True

    def _mark_done(self, key: Hashable) -> None:
        _, lists = self.away.pop(key)
        self.done[key] = lists[0]
        self.failures.pop(key, None)

    def leave(self, ticket: str, coord: Coordinator, error: str | None = None, *, begun: bool = True) -> None:
        if (part := self.doing.pop(ticket, None)) is not None:
            key, times = part
            if not begun:
                self.away[key] = times - 1, self.away[key][1]
            if error is None or self._set_back(key, ticket, error):
                self._come_back(key, first=not begun)
        self.limits.pop(ticket, None)
        self.workers.pop(ticket, None)
        coord.end(ticket)
        self._hand_out(coord)

    def wake(self, coord: Coordinator) -> None:
        for key in self._rested():
            self._come_back(key)
        self._hand_out(coord)

    # --- user operations ----------------------------------------------------------------------------------------------

    def drop(self, key: Hashable, coord: Coordinator) -> bool:
        """Skip a work item by marking it as done, and notify its worker. Return whether it was unfinished."""
        if key in self.away:
            self._clear(key)
            for ticket in [ticket for ticket, part in self.doing.items() if part[0] == key]:
                del self.doing[ticket]
                self.limits.pop(ticket, None)
                coord.tell(ticket, None)
                coord.end(ticket)
        elif any(key in todo for todo in self.todo.values()):
            self._take_out(key, 0)
        else:
            return False
        self._mark_done(key)
        self._hand_out(coord)
        return True

    def retry(self, keys: Sequence[Hashable], name: str | None, coord: Coordinator) -> int:
        """Requeue parts that are done, backing off or dead-lettered. Return how many were requeued.

        Without ``keys``, requeue all failed parts. ``name`` is the caller's work list.
        """
        found = 0
        for key in keys or self._failed():
            if key in self.done:
                lists = dict.fromkeys([self.done.pop(key) or SHARED, name or SHARED])
                self.away[key] = 0, tuple(lists)
                for each in lists:
                    self.sizes.setdefault(each, 0)
            elif key not in self.resting and key not in self.aside:
                continue
            self._clear(key)
            self._come_back(key)
            found += 1
        self._hand_out(coord)
        return found

    def waits(self, ticket: str) -> bool:
        return ticket in self.workers

    def answer(self, ticket: str) -> Any:
        part = self.doing.get(ticket)
        return None if part is None else [*part]

    def counts(self, name: str | None) -> dict[str, int]:
        """Return the number of work items in each state, for one work list or for all current lists."""
        lists = {*self._lists(name)}
        todo = {key for each in lists for key in self.todo.get(each, ())}
        away = [key for key, (_, own) in self.away.items() if not lists.isdisjoint(own)]
        resting, aside = (sum(key in state for key in away) for state in (self.resting, self.aside))
        # A held part counts even if its list is superseded.
        doing = len(self.doing) if name is None else len(away) - resting - aside
        found = {"todo": len(todo) + resting, "doing": doing}
        found["done"] = len(self.done) if name is None else max(0, self.sizes.get(name, 0) - len(todo) - len(away))
        return {**found, "failed": aside} if aside else found

    def summary(self) -> dict[str, Any]:
        return {**self.counts(None), "workers": [process_of(ticket) for ticket in self.doing]}

    def dump(self) -> tuple[Any, ...]:
        return astuple(replace(self, todo={name: dict(todo) for name, todo in self.todo.items()}))

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> Ledger:
        made: Ledger = super().load(values)
        if len(values) == 4:  # the first stored format: one list, and only a TTL per worker
            made.todo = {SHARED: made.todo} if made.todo else {}  # type: ignore[dict-item]
            made.workers = {ticket: (ttl, None, None) for ticket, ttl in made.workers.items()}  # type: ignore[misc]
            made.away = {key: (begun, (SHARED,)) for key, begun in made.doing.values()}
            made.sizes = {SHARED: len(made.todo.get(SHARED, ())) + len(made.away) + len(made.done)}
        made.todo = {name: OrderedDict(todo) for name, todo in made.todo.items()}
        return made

    def check(self) -> None:
        super().check()
        todo = {key for each in self.todo.values() for key in each}
        doing = [key for key, _ in self.doing.values()]
        assert sorted(map(repr, self.away)) == sorted(map(repr, [*doing, *self.resting, *self.aside])), "1: one state"
        assert len(todo | self.away.keys() | self.done.keys()) == len(todo) + len(self.away) + len(self.done), "1: one"
        assert all(self.todo.values()), "2: no list without a part"
        for _, name, _ in self.workers.values():
            assert self._awaited(name), "3: for a reason"
            assert not any(each in self.todo for each in self._lists(name)), "3: nobody waits for what is there"

"""The replicated classes that generated workflows call, and the rival process that competes with them."""

from typing import Any

import rayraft
from rayraft.client.handle import Handle
from rayraft.client.process.identity import this_process
from tests.workflows.differential.world import world

PRIMITIVES = "lock/", "semaphore/", "queue/"


class Bank:
    """Reports each command that arrives. It does nothing to recognize a repeat."""

    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    @rayraft.command
    def deposit(self, request: str, account: str, amount: int) -> int:
        world.commands[request] += 1
        if amount < 0:
            raise ValueError(f"cannot deposit {amount} on top of {self.balance(account)}")
        self.accounts[account] = self.balance(account) + amount
        return self.accounts[account]

    @rayraft.query
    def balance(self, account: str) -> int:
        return self.accounts.get(account, 0)

    @rayraft.command
    def close_accounts(self) -> dict[str, int]:
        accounts, self.accounts = self.accounts, {}
        return accounts


class CrashableCoordinator(rayraft.Coordinator):
    @rayraft.command
    def report_exit(self, process: str) -> None:
        self._process_ended(process)


def end_worker_process(coord: Handle) -> None:
    """Release whatever belongs to this process, as its exit would."""
    coord.report_exit(this_process())


def take_leftovers(coord: Handle) -> dict[str, Any]:
    """Return the nonzero counts of each lock and queue that is not empty, and delete the queues."""
    leftovers = {}
    for place, summary in coord.overview().items():
        if place.startswith(PRIMITIVES):
            summary["size"] += summary.pop("resting", 0)  # the job of a run that has failed repeatedly backs off
            leftovers[place] = {name: count for name, count in summary.items() if count}
            coord.forget(place)
    return leftovers


class Rival:
    """Holds a lock, or withholds a job, until the run waits for it."""

    def __init__(self, coord: Handle) -> None:
        self._coord = coord
        self._is_blocking: dict[str, bool] = {}  # by place

    def block(self, place: str) -> None:
        if place not in self._is_blocking:  # a crash repeats the step that asks for this
            if place.startswith("lock/"):
                assert self._coord.acquire(place, self._ticket(place))
            self._is_blocking[place] = True

    def unblock_waiters(self) -> None:
        for place, is_blocking in [*self._is_blocking.items()]:
            if is_blocking and (self._coord.look(place) or {}).get("waiting"):
                self._is_blocking[place] = False
                if place.startswith("lock/"):
                    self._coord.leave(self._ticket(place))
                else:
                    rayraft.Queue(self._coord, place.removeprefix("queue/")).put("late")

    @staticmethod
    def _ticket(place: str) -> str:
        return f"rival/1/0#{place}"

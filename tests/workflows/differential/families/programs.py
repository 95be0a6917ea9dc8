"""Generates the source of a family of workflows from a seed.

Each result feeds into ``x``, the argument of all later steps and children, so a stale or missing result changes them.
"""

import itertools
import random
import textwrap
from collections.abc import Callable
from typing import NamedTuple

ROOT = "main"
RUN_TIMEOUT = 30 * 86400
MAX_DEPTH, MAX_RUNS = 3, 5
CANCELLATIONS = "cancel", "timeout", "terminate"
EDITS = "insert", "delete", "change"
Edit = tuple[int, str]  # the number of a statement, and one of `EDITS`
FUNCTION = """\
{define} {function}(x):
    try:
{body}
        return x
    except asyncio.CancelledError:
        {cleanup}
        raise
"""
WINDOW = """\
running, given = [], {argument}
for child in [{children}]:
    running.append(child(given).start())
    if len(running) == 4:
        running.remove(first := rayraft.wait_first(running))
        x += first.result()
while running:
    running.remove(first := rayraft.wait_first(running))
    x += first.result()"""
BUSY_TASKS = """\
async def busy(task, x):
    for turn in range({turns}):
        x = {call}(f"{label}.{{task}}.{{turn}}", x)
    return x
x = {total}"""


class Place(NamedTuple):
    """Where a step is called or a child is created."""

    run: str
    branch: tuple[int, ...]  # the path of the task or remote step
    number: int  # of the statement, in source order

    def precedes(self, other: Place) -> bool:
        """Return whether this call completes before the other one starts."""
        is_sequential = all(mine == theirs for mine, theirs in zip(self.branch, other.branch, strict=False))
        return self.run == other.run and is_sequential and self.number < other.number


class Member(NamedTuple):
    is_detached: bool = False
    is_awaited: bool = False


class Block(NamedTuple):
    """The context of a statement."""

    run: str
    branch: tuple[int, ...]
    is_async: bool
    may_rest: bool  # whether every run that waits for this one can be suspended


def cleanup_of(name: str) -> str:
    """Return the label of the step with which a run or a task cleans up."""
    return f"cleanup of {name}"


def parent_of(name: str) -> str:
    return name.rpartition("/")[0]


def _indent(text: str, levels: int = 1) -> str:
    return textwrap.indent(text, "    " * levels)


class Family:
    """The same seed generates the same statements, whichever run has the timeout and whichever statement is edited."""

    def __init__(self, seed: int, scenario: str, *, is_started: bool, timed: str = "", edit: Edit = (0, "")) -> None:
        self._random, self._numbers = random.Random(seed), itertools.count(1)
        self._timed, self._edit, self._functions = timed, edit, list[str]()
        # A failure cancels the other tasks, and after their cleanup only an operator can retry it.
        self._tasks_clean_up = scenario in (*CANCELLATIONS, "retry")
        # The root's own steps reveal an edit at once, so the hard case has only tasks between the edit and the wait.
        self._ends_with_tasks = scenario == "edit" and seed % 2 == 0
        self.last_steps: dict[str, str] = {}  # of the tasks that clean up, by the label of their cleanup
        self.members = {ROOT: Member()}  # parents come before their children
        self.places: dict[str, Place] = {}  # by the label of a step or the name of a child
        self.edits: list[tuple[Place, str]] = []  # the possible edits of the root's function
        self._function(ROOT, is_started, self._random.randint(1, 2 if self._ends_with_tasks else 4))
        self.source = "\n".join(self._functions)

    @property
    def steps(self) -> list[str]:
        return [label for label in self.places if label not in self.members]

    def cancelled_with(self, name: str) -> list[str]:
        """Return a run and the descendants that its cancellation reaches."""
        found = [name]
        found += (each for each, member in self.members.items() if parent_of(each) in found and not member.is_detached)
        return found

    def last_to_fail(self, name: str) -> str:
        """Return the ancestor at which the failure of a run stops propagating."""
        return self.last_to_fail(parent_of(name)) if self.members[name].is_awaited else name

    def place_in_root(self, label: str) -> Place:
        """Return the root's statement that leads to a step or a child."""
        place = self.places[label]
        return place if place.run == ROOT else self.place_in_root(place.run)

    def _function(self, name: str, may_rest: bool, length: int) -> str:
        is_async, function = self._random.random() < 0.5, name.replace("/", "_")
        block, label = Block(name, (), is_async, may_rest), cleanup_of(name)
        body = _indent(self._block(block, length), 2)
        child = f"rayraft.Flow(world.coordinator, '{name}/cleanup', compensate, {label!r})"
        cleanups = [
            f"{'await undo_async' if is_async else 'undo'}({label!r})",
            self._method(block, child, "result"),
            self._method(block, self._method(block, child, "start"), "result"),
        ]
        cleanup, define = self._random.choices(cleanups, [8, 1, 1])[0], "async def" if is_async else "def"
        self._functions.append(FUNCTION.format(define=define, function=function, body=body, cleanup=cleanup))
        return function

    def _block(self, block: Block, length: int) -> str:
        lines, unread = list[str](), list[str]()
        for _ in range(length):
            lines.append(self._statement(block, unread))
            if unread and self._random.random() < 0.3:
                lines.append(unread.pop(0))
        if block.run == ROOT and not block.branch and block.may_rest:
            last = [self._tasks] * self._ends_with_tasks + [self._wait]
            lines += [self._editable(block, statement, unread) for statement in last]
        return "\n".join([*lines, *unread, self._editable(block, self._step, unread)])

    def _statement(self, block: Block, unread: list[str]) -> str:
        has_room = block.run.count("/") < MAX_DEPTH and len(self.members) < MAX_RUNS
        weights = {
            self._step: 5,
            self._remote_steps: 1,
            self._large_error: 0.3,
            self._wait: 4 * block.may_rest,
            self._timer_beside_step: 0.5 * (block.may_rest and block.is_async),
            self._tasks: 2 * (len(block.branch) < 2 and len(self.places) < 15),
            self._busy_tasks: 1.5 * (len(self.places) < 15),
            self._started_child: 8 * has_room,
            self._inline_child: 3 * has_room,
            self._window: 1.5 * (len(self.members) < 3 and not block.is_async),
        }
        return self._editable(block, self._random.choices([*weights], [*weights.values()])[0], unread)

    def _editable(self, block: Block, statement: Statement, unread: list[str]) -> str:
        place = Place(block.run, block.branch, next(self._numbers))
        has_argument = statement in (self._step, self._started_child, self._inline_child, self._window)
        if block.run == ROOT:
            kinds = EDITS if statement == self._step else ("insert", "change") if has_argument else ("insert",)
            self.edits += [(place, kind) for kind in kinds] * (4 if statement in (self._tasks, self._busy_tasks) else 1)
        edit = self._edit[1] if self._edit[0] == place.number else ""
        text = statement(block, place, "x + 1" if edit == "change" else "x", unread)
        if edit == "insert":
            return f"{'await work_async' if block.is_async else 'work'}('inserted', 0)\n{text}"
        return "pass" if edit == "delete" else text

    def _label(self, place: Place, *branch: int, suffix: str = "") -> str:
        label = ".".join(map(str, (place.run, place.number, *branch))) + suffix
        self.places[label] = place._replace(branch=(*place.branch, place.number, *branch) if branch else place.branch)
        return label

    def _call(self, is_async: bool) -> str:
        return "await work_async" if is_async and self._random.random() < 0.75 else "work"

    @staticmethod
    def _total(block: Block, coroutines: str) -> str:
        return f"await total({coroutines})" if block.is_async else f"asyncio.run(total({coroutines}))"

    @staticmethod
    def _method(block: Block, owner: str, method: str, arguments: str = "") -> str:
        return f"(await {owner}.{method}.remote({arguments}))" if block.is_async else f"{owner}.{method}({arguments})"

    # --- statements ---------------------------------------------------------------------------------------------------

    def _step(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        return f"x = {self._call(block.is_async)}({self._label(place)!r}, {argument})"

    def _remote_steps(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        calls = ", ".join(f"work.remote({self._label(place, number)!r}, x)" for number in range(2))
        return f"x = await total({calls})" if block.is_async else f"x = sum(rayraft.wait([{calls}]))"

    def _large_error(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        return f"try:\n    fetch({self._label(place)!r}, x)\nexcept HttpError as error:\n    x += len(error.page)"

    def _wait(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        if block.branch or self._random.random() < 0.3:
            return self._method(block, "rayraft", "sleep", "3600")
        return f"x += {self._method(block, 'rayraft', 'receive')}"

    def _timer_beside_step(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        return f"x = await total(upload_later({self._label(place, 0)!r}, x), give_up())"

    def _tasks(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        lines, calls = [], []
        for task in range(2):
            inner = block._replace(branch=(*block.branch, place.number, task), is_async=True)
            body, name = self._block(inner, self._random.randint(0, 2)), f"task_{place.number}_{task}"
            if self._tasks_clean_up:
                self.last_steps[label := cleanup_of(name)] = next(reversed(self.places))
                cleanup = f"undo({label!r})"
                lines.append(FUNCTION.format(define="async def", function=name, body=_indent(body, 2), cleanup=cleanup))
            else:
                lines.append(f"async def {name}(x):\n{_indent(body)}\n    return x")
            calls.append(f"{name}(x)")
        return "\n".join([*lines, f"x = {self._total(block, ', '.join(calls))}"])

    def _busy_tasks(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        tasks, turns = self._random.choice([(2, 4), (4, 4), (8, 4)])
        for task, turn in itertools.product(range(tasks), range(turns)):
            self._label(place, task, suffix=f".{turn}")
        total = self._total(block, f"*[busy(task, x) for task in range({tasks})]")
        return BUSY_TASKS.format(turns=turns, call=self._call(True), label=f"{place.run}.{place.number}", total=total)

    def _child(self, place: Place, member: Member, argument: str, may_rest: bool, length: int, suffix: str = "") -> str:
        name = f"{place.run}/{place.number}{suffix}"
        self.members[name], self.places[name] = member, place
        flow = f"rayraft.Flow(world.coordinator, {name!r}, {self._function(name, may_rest, length)}, {argument})"
        return (
            flow
            + ".options(detached=True)" * member.is_detached
            + f".options(timeout={RUN_TIMEOUT})" * (name == self._timed)
        )

    def _inline_child(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        may_rest = block.may_rest and self._random.random() < 0.5
        flow = self._child(place, Member(is_awaited=True), argument, may_rest, self._random.randint(0, 2))
        return f"x = {self._method(block, flow, 'result')}"

    def _started_child(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        member = Member(self._random.random() < 0.25, self._random.random() < 0.65)
        flow = self._child(place, member, argument, block.may_rest, self._random.randint(0, 2))
        text = f"child_{place.number} = {self._method(block, flow, 'start')}"
        if member.is_awaited:
            unread.append(f"x += {self._method(block, f'child_{place.number}', 'result')}")
        if self._random.random() < 0.15:
            again = self._method(block, flow.replace(f", {argument})", ", -1)"), "start")
            text += f"\ntry:\n    {again}\nexcept BadCall:\n    x += 1"
        return text

    def _window(self, block: Block, place: Place, argument: str, unread: list[str]) -> str:
        member, lengths = Member(is_awaited=True), self._random.sample([0, 0, 0, 0, 1], 5)
        flows = (self._child(place, member, "x", block.may_rest, *each) for each in zip(lengths, "abcde", strict=True))
        return WINDOW.format(argument=argument, children=", ".join(f"lambda x: {flow}" for flow in flows))


Statement = Callable[[Block, Place, str, list[str]], str]

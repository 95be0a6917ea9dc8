"""Programs in the style of the standard library's manual. Each answer depends on what earlier calls have left behind.

Every public method takes the number of its turn. `Cookbook` lets the recipes share node processes.
"""

import bisect
import decimal
import enum
import functools
import graphlib
import heapq
import itertools
import weakref
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from contextvars import ContextVar
from dataclasses import dataclass, field, replace

import rayraft

REMOVED = "<removed-task>"
DEFAULTS = {"color": "red", "retries": 0}
TENANT = ContextVar("tenant", default="nobody")
USER_IDS = itertools.count(1)


def word(turn):
    """Return words of which some repeat soon, and some only much later."""
    return ("ash", "elm", "ash", "fir", "oak", "elm", "yew")[turn % 7]


class PriorityQueue:
    def __init__(self):
        self.heap, self.entries, self.order = [], {}, itertools.count()

    def reprioritize(self, turn):
        for priority, task in enumerate([word(turn), word(turn + 1), word(turn)], turn):
            if task in self.entries:
                self.entries.pop(task)[-1] = REMOVED
            self.entries[task] = [priority, next(self.order), task]
            heapq.heappush(self.heap, self.entries[task])
        while (task := heapq.heappop(self.heap)[-1]) is REMOVED:
            pass
        del self.entries[task]
        return task, len(self.heap)


class LastUsed(OrderedDict):
    def __init__(self, maxsize=2):
        super().__init__()
        self.maxsize = maxsize

    def __setitem__(self, key, value):
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self.maxsize:
            self.popitem(last=False)


class LruCache:
    def __init__(self):
        self.recent = LastUsed(maxsize=4)

    def use(self, turn):
        self.recent[word(turn)] = turn
        return [*self.recent.items()]


class LayeredSettings:
    def __init__(self):
        self.settings = ChainMap({}, DEFAULTS)

    def configure(self, turn):
        DEFAULTS["retries"] += 1
        self.settings = self.settings.new_child({"color": word(turn)}) if turn % 3 < 2 else self.settings.parents
        return dict(self.settings), len(self.settings.maps)


class MovingAverage:
    def __init__(self):
        self.window = deque(maxlen=4)

    def average(self, turn):
        self.window.append(turn**2)
        return sum(self.window) / len(self.window)


class RoundRobin:
    def __init__(self):
        self.iterators = deque(map(iter, ["ABCDEFGH", [1, 2], range(10, 40)]))

    def take_turn(self, turn):
        while (item := next(self.iterators[0], None)) is None:
            self.iterators.popleft()
        self.iterators.rotate(-1)
        return item


class SortedRecords:
    def __init__(self):
        self.records, self.sort_key = [], lambda record: -record[1]

    def insert(self, turn):
        bisect.insort(self.records, (word(turn), turn * 5 % 11), key=self.sort_key)
        return self.records, bisect.bisect(self.records, -5, key=self.sort_key)


@functools.cache
def user_id(name):
    return next(USER_IDS)


class CachedIds:
    def identify(self, turn):
        return user_id(word(turn)), user_id(f"guest {turn}")


class CachedMethod:
    def __init__(self):
        self.rate = 1

    @functools.lru_cache(maxsize=4)  # noqa: B019
    def _quote(self, item):
        return len(item) * self.rate

    def quote(self, turn):
        self.rate += 1
        return self._quote(word(turn))


class DataSet:
    def __init__(self):
        self.samples = []

    @functools.cached_property
    def total(self):
        return sum(self.samples)


class CachedProperty:
    def __init__(self):
        self.data = DataSet()

    @functools.cached_property
    def totals(self):
        return []

    def sample(self, turn):
        self.data.samples.append(turn)
        self.totals.append(self.data.total)
        if turn % 4 == 3:
            del self.data.total
        return self.totals


class AtMost:
    def __init__(self, limit):
        self.limit = limit

    def __set_name__(self, owner, name):
        self.private_name = f"_{name}"

    def __get__(self, obj, owner=None):
        return self if obj is None else getattr(obj, self.private_name)

    def __set__(self, obj, value):
        if value > self.limit:
            raise ValueError(f"expected {value} to be at most {self.limit}")
        setattr(obj, self.private_name, value)


class Validator:
    quantity = AtMost(5)

    def __init__(self):
        self.quantity = 0

    def restock(self, turn):
        try:
            self.quantity += 2 - turn % 4
        except ValueError as error:
            return str(error)
        return self.quantity


class PerInstance:
    def __init__(self):
        self.values = weakref.WeakKeyDictionary()

    def __get__(self, obj, owner=None):
        return self if obj is None else self.values.get(obj, 0)

    def __set__(self, obj, value):
        self.values[obj] = value


class Exam:
    grade = PerInstance()


class WeakDescriptor:
    exams_marked = PerInstance()

    def __init__(self):
        self.exams = deque(maxlen=3)

    def mark(self, turn):
        self.exams.append(Exam())
        for exam in self.exams:
            exam.grade += turn
        self.exams_marked += 1
        return [exam.grade for exam in self.exams], len(Exam.grade.values), self.exams_marked


class Node:
    def __init__(self, name, parent=None):
        self.name = name
        self.parent = parent and weakref.proxy(parent)


class WeakRegistry:
    def __init__(self):
        self.sessions, self.by_name, self.live = deque(maxlen=3), weakref.WeakValueDictionary(), weakref.WeakSet()

    def register(self, turn):
        self.sessions.append(session := Node(word(turn)))
        self.by_name[turn] = session
        self.live.add(session)
        return [*self.by_name], sorted(each.name for each in self.live)


class WeakParents:
    def __init__(self):
        self.path = deque([Node("root")], maxlen=3)

    def descend(self, turn):
        self.path[-1].name += "/"
        self.path.append(Node(word(turn), self.path[-1]))
        names = []
        for node in self.path:
            try:
                names.append(node.parent and node.parent.name)
            except ReferenceError:
                names.append("gone")
        return names


class Finalizer:
    """Is refused. `WeakCallback` follows the error's advice."""

    def __init__(self):
        self.closed = []

    def reopen(self, turn):
        self.file = Node(word(turn))
        weakref.finalize(self.file, self.closed.append, turn)
        return self.closed


class WeakCallback:
    def __init__(self):
        self.closed, self.references = [], []

    def reopen(self, turn):
        self.file = Node(word(turn))
        self.references.append(weakref.ref(self.file, lambda _: self.closed.append(turn)))
        return self.closed


class Permission(enum.Flag):
    READ = enum.auto()
    WRITE = enum.auto()
    RUN = enum.auto()


class Flags:
    def __init__(self):
        self.granted = Permission(0)

    def toggle(self, turn):
        self.granted ^= Permission(1 << turn % 3)
        return [each.name for each in self.granted], self.granted is Permission.READ | Permission.WRITE


@dataclass(order=True, frozen=True, slots=True)
class Ticket:
    priority: int
    number: int = field(default_factory=itertools.count(100).__next__)
    notes: list = field(default_factory=list, compare=False)


class Dataclasses:
    def __init__(self):
        self.tickets = []

    def file_ticket(self, turn):
        self.tickets.append(Ticket(turn % 3))
        self.tickets[0].notes.append(turn)
        self.tickets.append(replace(self.tickets[0], priority=turn))  # shares the notes
        return [*map(repr, sorted(self.tickets))]


class Counters:
    serials = itertools.count(10, 5)

    def __init__(self):
        self.colors = itertools.cycle(["red", "green", "blue", "grey"])
        self.delays = itertools.chain([1, 2, 4, 8], itertools.repeat(16))

    def count(self, turn):
        return next(self.serials), next(self.colors), next(self.delays)


class Tally:
    def __init__(self):
        self.words = Counter()

    def tally(self, turn):
        self.words.update([word(turn), word(2 * turn)])
        return self.words.most_common(3)


class Precision:
    def refine(self, turn):
        context = decimal.getcontext()
        context.prec = context.prec + 1 if turn else 3
        return decimal.Decimal(1) / 7

    @rayraft.query
    def divide(self, turn):
        return decimal.Decimal(turn) / 13


class CurrentTenant:
    def switch(self, turn):
        before = TENANT.get()
        TENANT.set(word(turn))
        return before

    @rayraft.query
    def tenant(self, turn):
        return TENANT.get()


@functools.singledispatch
def render(value):
    return "unknown"


class Plugins:
    def install(self, turn):
        rendered = [*map(render, (1, "", 1.5, [], True))]
        render.register((int, str, float, list)[turn % 4], lambda value: f"{value!r} by plugin {turn}")
        return rendered


class BuildOrder:
    def __init__(self):
        self.sorter = graphlib.TopologicalSorter({task: [task // 2, task // 3] for task in range(1, 40)})
        self.sorter.prepare()
        self.running = deque()

    def build(self, turn):
        self.running.extend(self.sorter.get_ready())
        self.sorter.done(self.running.popleft())
        return [*self.running]


class Vocabulary:
    def __init__(self):
        self.numbers = defaultdict()
        self.numbers.default_factory = self.numbers.__len__

    def encode(self, turn):
        return self.numbers[word(turn)], self.numbers[turn]


class LookupFailed(Exception):
    def __init__(self, key, *, turn):
        super().__init__(f"no {key} in turn {turn}")
        self.turn = turn


def look_up(turn):
    try:
        return {}[word(turn)]
    except KeyError as error:
        if turn % 3 == 0:
            raise LookupFailed(word(turn), turn=turn) from error
        if turn % 3 == 1:
            raise LookupFailed(word(turn), turn=turn) from None
        raise LookupFailed(word(turn), turn=turn)  # noqa: B904


class StoredErrors:
    def __init__(self):
        self.errors = []

    def attempt(self, turn):
        try:
            look_up(turn)
        except LookupFailed as error:
            self.errors.append(error)
        return [
            (str(each), each.turn, repr(each.__cause__), repr(each.__context__), each.__suppress_context__)
            for each in self.errors
        ]


class Cookbook(
    PriorityQueue,
    LruCache,
    LayeredSettings,
    MovingAverage,
    RoundRobin,
    SortedRecords,
    CachedIds,
    CachedMethod,
    CachedProperty,
    Validator,
    WeakDescriptor,
    WeakRegistry,
    WeakParents,
    WeakCallback,
    Flags,
    Dataclasses,
    Counters,
    Tally,
    Precision,
    CurrentTenant,
    Plugins,
    BuildOrder,
    Vocabulary,
    StoredErrors,
):
    def __init__(self):
        for base in Cookbook.__bases__:
            base.__init__(self)

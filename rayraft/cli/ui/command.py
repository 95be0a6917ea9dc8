"""The command `ui`: it asks the nodes of all groups, and a page in a browser shows what they say."""

from __future__ import annotations

import contextlib
import math
import threading
import time
import webbrowser
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Annotated, Any

import typer

from rayraft.cli.common import OPERATE, Address, command, flag, out
from rayraft.cli.flows import at_step, in_words, who_or_why
from rayraft.cli.groups import is_well, status_rows, troubles
from rayraft.cli.jobs import settle, shown
from rayraft.cli.looks import Reports
from rayraft.cli.ui.server import PageOrder, Server
from rayraft.cli.ui.whole import with_wholes
from rayraft.client.handle import Handle
from rayraft.client.reads import FOR_SCREEN
from rayraft.errors import BadConfiguration, NoSuchGroup
from rayraft.machine.steps import OF_FOLLOWER, OF_LEADER
from rayraft.ray.cluster import Cluster
from rayraft.ray.connecting import connect
from rayraft.ray.names import find_nodes, list_groups
from rayraft.ray.operate.actors import ask
from rayraft.ray.operate.events import events_of
from rayraft.ray.session import ray_session
from rayraft.ray.spec import NodeReport

ASK_SECONDS = 0.25  # between two questions to a node
STALE_SECONDS = 1.0  # after which a node without an answer is shown as one
LOOK_SECONDS = 1.0  # between two points of a line
KEPT_POINTS = 300
CHANGE_SECONDS = 10.0  # for a button to do its work
SLOW_SECONDS = 2.0  # between two looks at locks and the like
END_SECONDS = 5.0
MOST = 200  # events, places and failures that are shown
MOST_FAILED = 20  # of each queue


@command(OPERATE, exit_codes="0 after Ctrl-C, 1 when it failed, 2 for a wrong argument.")
def ui(
    port: Annotated[int, typer.Option(metavar="PORT", min=0, max=65535, help="0: any free one.")] = 7800,
    no_browser: Annotated[bool, flag("--no-browser", help="Only print the address.")] = False,
    read_only: Annotated[bool, flag("--read-only", help="Without the buttons that change something.")] = False,
    address: Address = None,
) -> None:
    """Show all groups in a browser, until Ctrl-C: nodes, rates, times, events, and who holds or waits for what.

    Its buttons try jobs again that have failed, or drop them. The page is served on this machine's loopback address,
    for all its users and nobody else. From another machine, forward the port: ssh -L 7800:localhost:7800 HOST
    """
    with ray_session(address, local=False):
        groups = WatchedGroups()
        try:
            server = Server(port, groups.view, None if read_only else groups.change)
        except OSError as error:
            raise BadConfiguration(f"port {port} cannot be used ({error.strerror}): name another with --port") from None
        groups.start()
        out.print(f"{server.url}  (Ctrl-C ends it)", soft_wrap=True)
        if not no_browser:
            webbrowser.open(server.url)
        try:
            with server, contextlib.suppress(KeyboardInterrupt):
                server.serve_forever()
        finally:
            groups.end()


class Threads:
    """Threads that call Ray. They have to end before this process leaves Ray: a later call would connect it again."""

    def __init__(self) -> None:
        self.ended = threading.Event()
        self._all: list[threading.Thread] = []

    def begin(self, work: Callable[..., None], *args: Any) -> None:
        self._all = [thread for thread in self._all if thread.is_alive()]
        thread = threading.Thread(target=work, args=args, name="rayraft-ui", daemon=True)
        self._all.append(thread)
        thread.start()

    def do(self, work: Callable[[], str]) -> str:
        """Do some work in such a thread, and return what comes of it."""
        done: Future[str] = Future()

        def run() -> None:
            try:
                done.set_result(work())
            except Exception as error:
                done.set_exception(error)

        self.begin(run)
        return done.result()

    def end(self) -> None:
        """Wait for them, but not for one that waits for a node."""
        self.ended.set()
        until = time.monotonic() + END_SECONDS
        for thread in self._all:
            thread.join(max(0.0, until - time.monotonic()))


class WatchedGroups:
    """All groups of the Ray cluster, each watched by threads of its own, so that none waits for another."""

    def __init__(self) -> None:
        self._threads = Threads()
        self._groups: dict[str, Watched] = {}
        self._error = "asking Ray for the groups"

    def start(self) -> None:
        self._threads.begin(self._run)

    def end(self) -> None:
        self._threads.end()

    def _run(self) -> None:
        while not self._threads.ended.is_set():
            try:
                found = list_groups()
                self._error = ""
                for name in found.keys() - self._groups.keys():
                    self._groups[name] = Watched(name, self._threads)
                for name in self._groups.keys() - found.keys():
                    self._groups.pop(name).gone = True
            except Exception as error:  # Ray's head may be away for a while
                self._error = f"Ray's head does not answer: {error}"
            self._threads.ended.wait(LOOK_SECONDS)

    def view(self) -> dict[str, Any]:
        groups = [group.view() for _, group in sorted(self._groups.copy().items())]
        return {"time": time.time(), "error": self._error, "groups": with_wholes(groups)}

    def change(self, wish: PageOrder) -> str:
        """Do what a button says, and return in words what was done."""
        group = self._groups.get(wish.group)
        if group is None:
            raise NoSuchGroup(f"{wish.group!r} does not run any more")
        return self._threads.do(lambda: group.change(wish))


class Watched:
    """One group: the newest reports of its nodes, points of its lines, events, and places of a coordinator."""

    def __init__(self, name: str, threads: Threads) -> None:
        self.name = name
        self.gone = False  # no actor of the group is left
        self._threads = threads
        self._asked: set[int] = set()
        self._reports: dict[int, tuple[float, NodeReport | Exception]] = {}
        self._points: deque[tuple[float, float, float, float | None, float | None]] = deque(maxlen=KEPT_POINTS)
        self._events: list[dict[str, Any]] = []
        self._places: dict[str, Any] | None = None
        self._places_at = 0.0
        self._failed: dict[str, list[Any]] = {}
        self._runs: dict[str, dict[str, Any]] = {}
        for work in (self._refresh, self._poll_slowly, self._read_structures):
            threads.begin(work)

    def _wait(self, seconds: float) -> bool:
        """Return whether to go on."""
        return not self._threads.ended.wait(seconds) and not self.gone

    def _ask(self, node: int, cluster: Cluster) -> None:
        """Ask one node again and again, so that one that hangs is no reason to wait for the others."""
        while node in self._asked:
            try:
                answer = ask({node: cluster.actor(node)}, "report", 10.0)[node]
            except Exception as error:  # this process has lost Ray, or ends
                answer = error
            self._reports[node] = time.monotonic(), answer
            if not self._wait(ASK_SECONDS):
                return

    def _refresh(self) -> None:
        before = self._newest()
        while self._wait(LOOK_SECONDS):
            with contextlib.suppress(Exception):  # Ray's head may be away, or this process ends
                self._follow_members()
            now = self._newest()
            leader = _leader(now)
            figures = now.since(before, leader) if leader is not None else None
            self._points.append((time.time(), *figures) if figures else (time.time(), 0.0, 0.0, None, None))
            before = now

    def _follow_members(self) -> None:
        handles = find_nodes(self.name)
        cluster = Cluster(self.name, handles)
        for node in handles.keys() - self._asked:
            self._asked.add(node)
            self._threads.begin(self._ask, node, cluster)
        for node in self._asked - handles.keys():
            self._asked.remove(node)
            self._reports.pop(node, None)

    def _newest(self) -> Reports:
        """Return the newest reports. One that is old tells nothing of now."""
        now = time.monotonic()
        reports: dict[int, NodeReport | Exception] = {}
        for node, (at, report) in sorted(self._reports.copy().items()):
            if node not in self._asked:  # it was removed, and has answered since
                continue
            old = now - at > STALE_SECONDS
            reports[node] = TimeoutError(f"no answer for {now - at:.1f} s") if old else report
        return Reports(now, reports)

    def _poll_slowly(self) -> None:
        while self._wait(LOOK_SECONDS):
            with contextlib.suppress(Exception):  # Ray's head may be away, or this process ends
                found, _ = events_of(Cluster(self.name, find_nodes(self.name)))
                self._events = [event._asdict() for event in found[-MOST:]]

    def _read_structures(self) -> None:
        handle = None
        while self._wait(SLOW_SECONDS):
            try:
                if handle is None:
                    found = connect(self.name, timeout_s=SLOW_SECONDS)
                    handle = Handle(found._access, found._group, SLOW_SECONDS, FOR_SCREEN)
                if "overview" not in handle._group.queries:
                    return
                self._read_places(handle)
            except Exception:  # nobody leads now, or this process ends: the page has the time of the last look
                continue

    def _read_places(self, handle: Handle) -> None:
        if "failed" in handle._group.queries:
            self._failed = handle.failed("", MOST_FAILED)
        if "runs" in handle._group.queries:
            self._runs = handle.runs("", MOST)
        self._places, self._places_at = handle.overview(), time.time()

    def change(self, wish: PageOrder) -> str:
        handle = connect(self.name, timeout_s=CHANGE_SECONDS)
        said = settle(handle, wish.place, wish.order, wish.id)
        self._read_places(handle)
        return said

    def view(self) -> dict[str, Any]:
        look = self._newest()
        rows = status_rows(look.reports)
        return {
            "name": self.name,
            "leader": _leader(look),
            "nodes": [row | {"well": is_well(row, look.reports.get(row["node"]))} for row in rows],
            "steps": _steps(look),
            "troubles": [{"nodes": nodes, "text": text} for nodes, text in troubles(rows, look.reports)],
            "points": [[None if _is_nan(value) else value for value in point] for point in self._points.copy()],
            "events": self._events,
            "places": None if self._places is None else dict(list(self._places.items())[:MOST]),
            "places_at": self._places_at,
            "runs": [
                {
                    "run": run,
                    "state": in_words(state),
                    "since": state["since"],
                    "until": state["until"],
                    "steps": state["steps"],
                    "at": at_step(state),
                    "who": who_or_why(state),
                }
                for run, state in reversed(self._runs.items())
            ],
            "failed": [
                {
                    "place": path,
                    "id": repr(id),
                    "shown": shown(id),
                    "failures": failures,
                    "error": error,
                    "worker": worker,
                    "rests": rests,
                }
                for path, all_of in self._failed.items()
                for id, _, failures, error, worker, _, rests in all_of
            ][:MOST],
        }


def _leader(look: Reports) -> int | None:
    """Return the node that serves, in the newest term that any node knows."""
    replicas = {node: one.replica for node, one in look.reports.items() if isinstance(one, NodeReport) and one.replica}
    serving = [(replica.term, node) for node, replica in replicas.items() if replica.serves]
    return max(serving)[1] if serving else None


def _steps(look: Reports) -> list[dict[str, Any]]:
    """Return where the time of recent commands went: the steps of the leader, then what a follower did meanwhile."""
    report = look.reports.get(_leader(look) or 0)
    steps = report.replica.steps if isinstance(report, NodeReport) and report.replica is not None else None
    if steps is None:
        return []
    lanes = [{"who": "leader", "steps": [[name, getattr(steps, name)] for name in OF_LEADER]}]
    if steps.follower is not None:
        meanwhile = [[name, getattr(steps.follower, name)] for name in OF_FOLLOWER]
        lanes.append({"who": "a follower meanwhile", "steps": meanwhile})
    return lanes


def _is_nan(value: float | None) -> bool:
    return value is not None and math.isnan(value)

"""Which processes of programs a leader takes for alive: those whose end the object waits for (`rayraft.after_end`)."""

from __future__ import annotations

from collections.abc import Iterable

TRUST = 0.9  # of the silence, for which the process itself may trust: so much may two clocks differ in speed
STILL = 0.1  # of the silence: a leader that was busy or stood still for longer does not count the rest
SIGNS = 9  # in that time
KEPT = 3  # times the silence, for which the last sign is remembered
MAX_ENDED = 1_000  # processes; the one that has ended first is forgotten first


class Liveness:
    """What one leader knows of processes. No two living ones ever believe that they have the same lock:

    1. A process has **ended** only if its machine says so. A connection that was closed proves nothing.
    2. It is **given up** only if nobody can say whether it lives, and the leader has had no sign of it for ``silence``
       seconds: since it leads, and without the time for which it stood still.
    3. Whoever asks a leader for news shows a sign, and learns for how long from its question it is certainly not given
       up (`trust`): `TRUST` of that time, less the time for which the leader cannot know whether another one leads. A
       process that gets no answer for so long takes what it has for lost. So it does before anybody else gets it.
    4. One that was given up is not trusted before the calls for its end are made. Then it begins anew.
    """

    def __init__(self, silence: float) -> None:
        self.silence = silence
        self.sign_every = silence / SIGNS  # seconds between the signs of a process that waits for news
        self.over: dict[str, bool] = {}  # the processes that have ended (True) or were given up in this term
        self.news = 0  # how often one was added
        # When each has last shown itself, the latest one at the end, and whether it asks for news.
        self._signs: dict[str, tuple[float, bool]] = {}
        self._term = 0
        self._since = 0.0  # when this node began to lead
        self._before = 0.0  # the time of the last `tick`
        self._stalled = 0.0  # for how long this node has stood still in all
        self._seen = 0.0  # the time without that, by which signs are dated

    def tick(self, term: int, now: float) -> None:
        """Note that this node leads in ``term`` and works. Call this often."""
        if now - self._before > STILL * self.silence:
            self._stalled += now - self._before - STILL * self.silence
        self._before = now
        self._seen = now - self._stalled
        if term != self._term:
            self._term, self._since = term, self._seen
            self.over = {process: ended for process, ended in self.over.items() if ended}
            self._signs.clear()

    def have_ended(self, processes: Iterable[str]) -> None:
        """Note what the machines of these processes say."""
        for process in processes:
            self._add(process, ended=True)

    def _add(self, process: str, *, ended: bool) -> None:
        self.over[process] = ended
        self.news += 1
        if len(self.over) > MAX_ENDED:
            del self.over[next(iter(self.over))]

    def show(self, process: str, *, awaited: bool, asks: bool) -> None:
        """Note a sign of a process. ``awaited``: there are calls to be made at its end. ``asks``: it asks for news."""
        if self.over.get(process) is False and not awaited:
            del self.over[process]
        self._signs.pop(process, None)
        self._signs[process] = self._seen, asks
        while self._signs[oldest := next(iter(self._signs))][0] < self._seen - KEPT * self.silence:
            del self._signs[oldest]

    def trust(self, process: str, unsure: float) -> float:
        """Return for how many seconds from its question a process may trust that it is not given up.

        ``unsure`` is for how long this node cannot know whether another one leads.
        """
        return 0.0 if process in self.over else max(0.0, TRUST * self.silence - unsure)

    def silent_for(self, process: str) -> float:
        """Return how long this leader has had no sign of a process."""
        return self._seen - max(self._since, self._signs.get(process, (0.0, False))[0])

    def is_overdue(self, process: str) -> bool:
        """Return whether a process has not asked for news as usual: only a proxy may still be there."""
        return self._signs.get(process, (0.0, False))[1] and self.silent_for(process) > 2 * self.sign_every

    def give_up(self, processes: Iterable[str]) -> None:
        """Give up those of the ``processes`` that were silent for long enough. Nobody can say whether they live."""
        for process in processes:
            if process not in self.over and self.silent_for(process) >= self.silence:
                self._add(process, ended=False)

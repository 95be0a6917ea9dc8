"""The simulator's replicated classes with a waiting method. Their source is part of an upgrade."""

from rayraft.lab.simulation.objects import DiskNotebook, DiskRinging, Notebook, RevisedNotebook, Ringing
from rayraft.machine.api.decorators import command


class Stock(Notebook):
    """A `Notebook` whose counters are semaphores."""

    @command(key="key", when=lambda self, key: self._data.get(key, 0) > 0)
    def take(self, key: str) -> int:
        left: int = self._data.get(key, 0) - 1
        self._set(key, left)
        return left


class RevisedStock(RevisedNotebook, Stock):
    pass


class RingingStock(Ringing, Stock):
    pass


class DiskStock(DiskNotebook, Stock):
    pass


class DiskRingingStock(DiskRinging, Stock):
    pass


WITH_GUARD: dict[type, type] = {
    Notebook: Stock,
    RevisedNotebook: RevisedStock,
    Ringing: RingingStock,
    DiskNotebook: DiskStock,
    DiskRinging: DiskRingingStock,
}

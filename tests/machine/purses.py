"""A class to upgrade from, and an upgrade of it that fails."""

from rayraft.machine.api.decorators import command


class Purse:
    def __init__(self) -> None:
        self.coins: list[int] = []

    @command
    def put(self, coin: int) -> int:
        self.coins.append(coin)
        return len(self.coins)

    @command
    def count(self) -> int:
        return len(self.coins)


class Clumsy(Purse):
    @classmethod
    def __rayraft_migrate__(cls, old: Purse) -> Clumsy:
        old.coins.clear()
        raise ValueError("butterfingers")

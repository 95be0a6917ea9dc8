"""Balances by user, first in euros and then in cents."""

import rayraft


@rayraft.by_key("balances")
class Wallets:
    def __init__(self):
        self.balances = {}

    @rayraft.command(key="user")
    def deposit(self, user, amount):
        self.balances[user] = self.balances.get(user, 0) + amount
        return self.balances[user]


class WalletsInCents(Wallets):
    @classmethod
    def __rayraft_migrate__(cls, old):
        new = cls()
        new.balances = {user: euros * 100 for user, euros in old.balances.items()}
        return new

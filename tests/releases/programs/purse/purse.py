"""A sharded class whose commands can write the rows of other keys."""

import uuid

import rayraft


@rayraft.by_key("accounts")
class Purse:
    def __init__(self):
        self.accounts = {}
        self.tips = {}  # per-key data that `by_key` omits

    @rayraft.command(key="user")
    def deposit(self, user, amount):
        entry = (str(uuid.uuid4()), amount)
        self.accounts.setdefault(user, []).append(entry)
        return entry

    @rayraft.command(key="source")
    def transfer(self, source, target, amount):
        self.deposit(source, -amount)
        self.deposit(target, amount)

    @rayraft.command(key="source")
    def tip(self, source, target):
        self.tips[source] = self.tips.get(source, 0) - 1
        self.tips[target] = self.tips.get(target, 0) + 1

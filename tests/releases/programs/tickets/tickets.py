"""Rows that hold enum members, in memory and on disk."""

import enum
from dataclasses import dataclass

import rayraft


class Status(enum.Enum):
    OPEN = "open"
    CLOSED = "closed"


class Label(enum.Flag):
    BUG = 1
    URGENT = 2


@dataclass
class Ticket:
    labels: Label
    status: Status = Status.OPEN


@rayraft.by_key("current", "filed")
class Tickets:
    def __init__(self):
        self.current = {}
        self.filed = rayraft.DiskDict()

    @rayraft.command(key="user")
    def add(self, user, status=Status.CLOSED):
        self.current[user] = Ticket(Label.BUG | Label.URGENT)
        self.filed[user] = Ticket(Label.BUG, status)

    @rayraft.query(key="user")
    def show(self, user):
        return [(ticket.labels.value, ticket.status.name) for ticket in (self.current[user], self.filed[user])]

"""Limits the number of concurrent requests. A counter and a guard replace a semaphore."""

import rayraft


class RateLimiter:
    def __init__(self, limit=2):
        self.limit = limit
        self.in_use = 0

    @rayraft.command(when=lambda self: self.in_use < self.limit)
    def acquire(self):
        self.in_use += 1
        return self.in_use

    @rayraft.command
    def release(self):
        if not self.in_use:
            raise ValueError("released too many times")
        self.in_use -= 1

    @rayraft.query
    def permits_in_use(self):
        return self.in_use

"""A class whose state depends on the hash seed of its process, although none of its results does."""

import rayraft


class Crawler:
    def __init__(self):
        self.todo = []

    @rayraft.command
    def add(self, links):
        self.todo.extend(set(links))

    @rayraft.query
    def links(self):
        return sorted(self.todo)

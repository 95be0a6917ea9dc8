"""The base class of the applications, and a class that hosts several of them."""

import secrets

import rayraft


class Seeded:
    """Every construction draws a new seed. A test asks for it to build an equal instance without pickling."""

    def __init__(self, seed):
        self.seed = secrets.randbits(31) if seed is None else seed

    @rayraft.query
    def initial_seed(self):
        return self.seed


class Bundle(Seeded):
    """Lets applications share node processes, whose start is most of a test's cost."""

    classes: dict

    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.parts = {name: cls(checkpoint, self.seed) for name, cls in self.classes.items()}

    @rayraft.command
    def write(self, part, method, *args):
        return getattr(self.parts[part], method)(*args)

    @rayraft.query
    def read(self, part, method, *args):
        return getattr(self.parts[part], method)(*args)

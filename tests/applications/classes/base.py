"""The base class of the applications, and the class that hosts them."""

import secrets

import rayraft


class Seeded:
    """Every construction draws a new seed. A test asks for it to build an equal instance without pickling."""

    def __init__(self, seed):
        self.seed = secrets.randbits(31) if seed is None else seed

    @rayraft.query
    def initial_seed(self):
        return self.seed


@rayraft.by_key("parts")
class Tenants(Seeded):
    """Lets the applications share node processes, whose start is most of a test's cost.

    It also gives them a key: each tenant has its own instances, which move between shards with it.
    """

    classes: dict
    names = "maps", "search", "ads"  # the first stays in shard 0, and the last moves in every reshard

    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.migrations = 0
        self.parts = {
            (tenant, name): cls(checkpoint, self.seed) for tenant in self.names for name, cls in self.classes.items()
        }

    def __rayraft_split__(self):
        return {"seed": self.seed, "migrations": self.migrations}

    @rayraft.query(merge=lambda seeds: seeds[0])
    def initial_seed(self):
        return self.seed

    @rayraft.command(key="tenant")
    def write(self, tenant, part, method, *args):
        return getattr(self.parts[tenant, part], method)(*args)

    @rayraft.query(key="tenant")
    def read(self, tenant, part, method, *args):
        return getattr(self.parts[tenant, part], method)(*args)

    @rayraft.query(merge=lambda lists: [each for shard in lists for each in shard])
    def describe(self):
        return [(type(self).__name__, self.migrations, len(self.parts))]

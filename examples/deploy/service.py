"""A Serve application that reaches a group in another Ray cluster through its gateway."""

from ray import serve

import rayraft


@serve.deployment(num_replicas=2)
class Visits:
    def __init__(self, url):
        self.kv = rayraft.connect(url)  # reads RAYRAFT_TOKEN and RAYRAFT_CA_FILE

    async def __call__(self, request):
        return await self.kv.increment.remote("visits")


def build(args):
    return Visits.bind(args["url"])

"""A Serve application that starts its own group. Run it with `serve run app:build data_dir=/data/kv`."""

from ray import serve

import rayraft


@serve.deployment(num_replicas=2)
class Visits:
    def __init__(self, data_dir):
        self.kv = rayraft.start(rayraft.KeyValue, name="kv", data_dir=data_dir, placement={"pool": "raft"})

    async def __call__(self, request):
        return await self.kv.increment.remote("visits")


def build(args):
    return Visits.bind(args["data_dir"])

"""A workflow that continues from its archive in a new Ray cluster. The arguments are `data_dir` and the archive."""

import sys

import ray

import rayraft


@rayraft.step
def process(part):
    print("processing", part, flush=True)
    return part * part


def pipeline(parts):
    return sum([process(part) for part in range(parts)])


ray.init()
data_dir, archive = sys.argv[1:]
coord = rayraft.start(
    rayraft.Coordinator,
    name="pipeline",
    data_dir=data_dir,
    archive=archive,
    placement={"pool": "raft"},
    start_timeout=600,
)
durable = coord.options(durability="archive")  # a completed step is never repeated
print("total", rayraft.Flow(durable, "pipeline/1", pipeline, 100).result())
coord.cluster.shutdown()

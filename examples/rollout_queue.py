"""A bounded queue between rollout workers and a trainer. No sample is lost or repeated when its leader is killed.

A call waits in its caller's process, so a trainer that is killed while it waits takes no samples.

Run it with `python examples/rollout_queue.py`.
"""

import collections
import math
import tempfile

import ray

import rayraft


class RolloutQueue:
    def __init__(self, capacity=8):
        self.capacity = capacity
        self.samples = collections.deque()
        self.produced = 0

    @rayraft.command(when=lambda self: len(self.samples) < self.capacity)
    async def put_sample(self, sample):
        self.samples.append(sample)
        self.produced += 1

    @rayraft.command(when=lambda self, size: len(self.samples) >= size)
    async def get_batch(self, size):
        return [self.samples.popleft() for _ in range(size)]

    @rayraft.query
    async def queue_statistics(self):
        return {"produced": self.produced, "queued": len(self.samples)}


@ray.remote(num_cpus=0)
def roll_out(queue, prompts):
    for prompt in prompts:
        queue.put_sample({"prompt": prompt, "reward": prompt % 2})


def main(data_dir):
    handle = rayraft.start(RolloutQueue, name="rollouts", data_dir=data_dir)
    queue = handle.options(timeout=math.inf)  # workers and the trainer wait for each other without a limit

    workers = [roll_out.remote(queue, range(first, 40, 2)) for first in range(2)]
    trained = []
    for step in range(10):
        if step == 5:
            print("killing the leader")
            ray.kill(handle.cluster.actor(handle.cluster.leader()), no_restart=False)
        trained += queue.get_batch(4)
    ray.get(workers)

    print(f"trained on {len(trained)} samples of {len({sample['prompt'] for sample in trained})} prompts")
    print(queue.queue_statistics())
    handle.cluster.shutdown()


if __name__ == "__main__":
    ray.init("local")
    with tempfile.TemporaryDirectory() as directory:
        main(directory)

"""Training with a parameter server. Each gradient is applied once, although its leader is killed.

Run it with `python examples/parameter_server.py`. It needs NumPy.

A PyTorch model and its optimizer work the same way, as attributes of the class:

- Run the forward and backward passes in the workers, and push CPU tensors. Every replica executes each command and
  must get the same bits, so use one type of CPU for all nodes.
- Ray reruns a task whose worker dies. An idempotency key keeps the rerun from pushing its gradient twice.
- Every node stores each push, and a process's later commands wait for it, so large pushes are slow.
- Shut down the group before you upgrade PyTorch.
"""

import tempfile

import numpy as np
import ray

import rayraft


class ParameterServer:
    def __init__(self, size=2, learning_rate=0.1):
        self.weights = np.zeros(size)
        self.learning_rate = learning_rate
        self.updates = 0

    @rayraft.command
    def apply_gradients(self, *gradients):
        self.weights = self.weights - self.learning_rate * sum(gradients) / len(gradients)
        self.updates += 1
        return self.weights

    @rayraft.query
    def get_weights(self):
        return self.weights

    @rayraft.query
    def count_updates(self):
        return self.updates


@ray.remote(num_cpus=0)
def compute_gradient(weights, seed):
    inputs = np.random.default_rng(seed).normal(size=(64, 2))
    errors = inputs @ weights - inputs @ [2.0, -3.0]
    return 2 * inputs.T @ errors / len(inputs)


def main(data_dir):
    handle = rayraft.start(ParameterServer, name="parameters", data_dir=data_dir)
    server = rayraft.as_actor(handle)

    # Weights and gradients travel as ObjectRefs, so the driver never fetches them.
    weights = server.get_weights.remote()
    for step in range(20):
        running = [compute_gradient.remote(weights, seed=(step, worker)) for worker in range(2)]
        if step == 10:
            print("killing the leader")
            ray.kill(handle.cluster.actor(handle.cluster.leader()), no_restart=False)
        while running:
            [gradient], running = ray.wait(running)
            weights = server.apply_gradients.remote(gradient)

    print(f"weights after {ray.get(server.count_updates.remote())} updates: {ray.get(weights).round().tolist()}")
    handle.cluster.shutdown()


if __name__ == "__main__":
    ray.init("local")
    with tempfile.TemporaryDirectory() as directory:
        main(directory)

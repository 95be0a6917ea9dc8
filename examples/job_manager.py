"""A job manager that launches Ray tasks from a thread, and finishes its jobs although it is killed.

Such an actor cannot be replicated, because each replica would launch the tasks. `@rayraft.durable` keeps its state.
Run it with `python examples/job_manager.py`.
"""

import enum
import queue
import tempfile
import threading
import time

import ray

import rayraft


class State(enum.Enum):
    PENDING = "pending"
    DONE = "done"


@ray.remote(num_cpus=0)
def square(number):
    return number * number


@ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
@rayraft.durable(store="actors", lock="lock", transient=["to_run"])
class JobManager:
    def __init__(self):
        self.jobs = []
        self.lock = threading.Lock()
        self.to_run = queue.Queue()
        threading.Thread(target=self._run_jobs, daemon=True).start()

    def __rayraft_restored__(self):
        """The queue and the running task died with the last process, so start the unfinished jobs again."""
        for job in self.jobs:
            if job["state"] is State.PENDING:
                self.to_run.put(job)

    def submit(self, number):
        job = {"number": number, "state": State.PENDING, "submitted_at": time.time()}
        with self.lock:
            self.jobs.append(job)
        self.to_run.put(job)

    def _run_jobs(self):
        while True:
            job = self.to_run.get()
            result = ray.get(square.remote(job["number"]))
            with self.lock:
                job.update(state=State.DONE, result=result)
            rayraft.save(self)

    @rayraft.query
    def results(self):
        with self.lock:
            return [job["result"] for job in self.jobs if job["state"] is State.DONE]


def main(data_dir):
    store = rayraft.start(rayraft.KeyValue, name="actors", data_dir=data_dir)
    manager = JobManager.options(name="manager").remote()

    for number in range(1, 21):
        ray.get(manager.submit.remote(number))
        if number == 10:
            print("killing the manager")
            ray.kill(manager, no_restart=False)

    while len(results := ray.get(manager.results.remote())) < 20:
        time.sleep(0.1)
    print(f"{len(results)} jobs are done, and their results add up to {sum(results)}")
    ray.kill(manager)
    store.cluster.shutdown()


if __name__ == "__main__":
    ray.init("local")
    with tempfile.TemporaryDirectory() as directory:
        main(directory)

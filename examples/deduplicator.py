"""A named actor that gives each distinct document one ID. The IDs stay the same when its leader is killed.

Run it with `python examples/deduplicator.py`.
"""

import hashlib
import tempfile
import threading
import uuid

import ray
from ray.util import ActorPool

import rayraft


class Deduplicator:
    def __init__(self):
        self.ids = {}  # fingerprint: ID
        self.ids_lock = threading.Lock()

    @rayraft.command
    def register(self, fingerprint):
        """Return the document's ID, and whether it is new."""
        with self.ids_lock:
            is_new = fingerprint not in self.ids
            if is_new:
                self.ids[fingerprint] = uuid.uuid4()
            return self.ids[fingerprint], is_new

    @rayraft.query
    def count_documents(self):
        return len(self.ids)


@ray.remote(num_cpus=0)
class Reader:
    def __init__(self):
        self.deduplicator = ray.get_actor("deduplicator")

    def read(self, text):
        fingerprint = hashlib.sha256(text.lower().encode()).hexdigest()
        return ray.get(self.deduplicator.register.remote(fingerprint))


def read_all(readers, texts):
    ids, is_new = zip(*readers.map(lambda reader, text: reader.read.remote(text), texts), strict=True)
    print(f"{sum(is_new)} of {len(texts)} documents are new")
    return ids


def main(data_dir):
    handle = rayraft.start(Deduplicator, name="documents", data_dir=data_dir)
    deduplicator = rayraft.as_actor(handle, name="deduplicator")
    readers = ActorPool([Reader.remote() for _ in range(2)])

    before = read_all(readers, [f"page {number % 20}" for number in range(30)])
    print("killing the leader")
    ray.kill(handle.cluster.actor(handle.cluster.leader()), no_restart=False)
    after = read_all(readers, [f"Page {number}" for number in range(30)])

    print(f"{len(set(before) & set(after))} of {ray.get(deduplicator.count_documents.remote())} IDs were seen again")
    handle.cluster.shutdown()


if __name__ == "__main__":
    ray.init("local")
    with tempfile.TemporaryDirectory() as directory:
        main(directory)

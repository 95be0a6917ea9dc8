"""A user's script that is killed together with its groups. All its classes and functions are stored by value."""

import enum
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import ray

import rayraft

WRITING = Path("/tmp/rayraft-crashed/writing")
UNASSIGNED = object()


class Cargo(enum.Enum):
    TEA = 1
    COAL = 2


@dataclass(frozen=True)
class Trip:
    port: str
    cargo: Cargo


class Fleet:
    def __init__(self):
        self.ships = {}
        self.pilots = {}
        self.flagship = {"fleet": self, "captain": UNASSIGNED}

    @rayraft.command
    def send(self, ship, trip):
        self.ships[ship] = trip
        return len(self.ships)

    @rayraft.command
    def hire(self, name, pilot):
        self.pilots[name] = pilot

    @rayraft.query
    def pilot(self, name):
        return self.pilots[name]

    @rayraft.query
    def everything(self):
        with_tea = [ship for ship, trip in self.ships.items() if trip.cargo is Cargo.TEA]
        identities = self.flagship["fleet"] is self, self.flagship["captain"] is UNASSIGNED
        return self.ships, with_tea, list(self.pilots), identities


@ray.remote(num_cpus=0)
class Pilot:
    def greet(self):
        return "ahoy"


@ray.remote(num_cpus=0)
@rayraft.durable("trips", store="harbor", key="logbook")
class Logbook:
    def __init__(self):
        self.trips = []

    def add(self, trip):
        self.trips.append(trip)

    @rayraft.query
    def ports_with_tea(self):
        return [trip.port for trip in self.trips if trip.cargo is Cargo.TEA]


@rayraft.step(timeout_s=300)
def inspect(trip):
    """Say whether the release that stored the run has executed this step."""
    return trip.port, trip.cargo.name, "before" if WRITING.exists() else "after"


def load(harbor, stock, amount):
    stock.options(in_parts=True, timeout_s=300).put_many(dict.fromkeys("abcd", amount))
    return harbor.options(in_parts=True, timeout_s=300).increment("loads")


def voyage(harbor, stock, trip):
    """Use the options' older names both before and after the suspension."""
    first = inspect.remote(trip).result(timeout_s=300), load(harbor, stock, 1)
    port = rayraft.receive(timeout_s=8e8)
    last = rayraft.get([inspect.remote(Trip(port, Cargo.COAL))], timeout_s=300), load(harbor, stock, 2)
    return first, last


if __name__ == "__main__":
    import rayraft.ray.settings

    rayraft.ray.settings.IDLE_SNAPSHOT_DELAY_SECONDS = None  # such a snapshot would replace the log
    home = Path(sys.argv[1])
    ray.init(log_to_driver=False)
    options = {"nodes": 1, "supervise": False, "settings": rayraft.Settings(snapshot_trailing=0)}
    fleet = rayraft.start(Fleet, name="fleet", data_dir=home / "fleet", **options)
    harbor = rayraft.start(rayraft.KeyValue, name="harbor", data_dir=home / "harbor", **options)
    stock = rayraft.start(rayraft.KeyValue, name="stock", data_dir=home / "stock", shards=2, **options)
    office = rayraft.start(rayraft.Coordinator, name="office", data_dir=home / "office", **options)
    pilot, logbook, held = Pilot.remote(), Logbook.remote(), []
    for turn in ("snapshot", "log"):
        for cargo in Cargo:
            trip = Trip(f"{turn} {cargo.value}", cargo)
            fleet.send(trip.port, trip)
            ray.get(logbook.add.remote(trip))
        fleet.hire(turn, pilot)
        harbor.put(f"pilot/{turn}", pilot)
        held.append(rayraft.Lock(office, turn).acquire())
        jobs = rayraft.Queue(office, turn)
        jobs.put_many([Trip("taken", Cargo.TEA), Trip("waiting", Cargo.COAL)])
        held.append(jobs.take())
        if turn == "snapshot":
            run = rayraft.Flow(office, "voyage", voyage, harbor, stock, Trip("Riga", Cargo.TEA)).start()
            while run.status()["state"] != "resting":
                assert run.status()["state"] in ("waiting", "working", "resting"), run.status()
                time.sleep(0.5)
            for handle in (fleet, harbor, stock, office):
                handle.cluster.take_snapshot(120)
    stock.options(chunked=True).put_many(dict.fromkeys("efgh", "log"))
    print("ready", flush=True)
    sys.stdin.read()

"""Store actor options in a node's directory and a backup: ``python -m tests.releases.actor_options COMMIT``."""

import sys
import tempfile
from pathlib import Path

from msgspec import structs

from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.ray.constructor_arguments import pickle_initial_class
from rayraft.ray.machines.disk_survey import store_actor_options
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.snapshots import FileSnapshotStore
from rayraft.versions import __version__

DIRECTORY, BACKUP_FILE = "with-actor-options", "scorer.backup"
OPTIONS = {"num_gpus": 0.25, "resources": {"ssd": 1}, "runtime_env": {"env_vars": {"TIER": "gold"}}}
VERSION = 2


def write_backup(path: Path) -> None:
    header = BackupHeader(
        group="scorer",
        cluster_id="6b42f009d8b6c717a3e8",
        index=1,
        term=1,
        taken_at=0.0,
        machine_name="rayraft.machine.keyvalue.KeyValue",
        machine=pickle_initial_class(KeyValue, (), {}),
        rayraft=__version__,
        snapshot_bytes=0,
        actor_options=OPTIONS,
    )
    with tempfile.TemporaryDirectory() as scratch, BackupWriter(path) as writer:
        store = FileSnapshotStore(Path(scratch))
        size = store.save(header.meta, ReplicatedMachine(ObjectMachine(KeyValue)).backup_view())
        writer.write_header(structs.replace(header, snapshot_bytes=size))
        writer.write(store.read(header.meta, 0, size))
        writer.commit()


if __name__ == "__main__":
    (directory := Path(__file__).with_name(sys.argv[1]) / DIRECTORY).mkdir(parents=True)
    store_actor_options(directory, VERSION, OPTIONS)
    write_backup(directory / BACKUP_FILE)

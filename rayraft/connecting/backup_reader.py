"""Load the object in a backup, without Ray.

That happens in a child process, because loading replaces modules, class attributes and settings as it does on a node.
"""

import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from rayraft.errors import BadCall, ClassNotLoadable, QueryAborted, Unreadable
from rayraft.machine.calls import (
    Raised,
    decode_msgpack_call,
    encode_call,
    format_traceback,
    load_call,
    pickle_result,
    unwrap_result,
)
from rayraft.machine.code.classes import load_initial_class
from rayraft.machine.code.modules import Overlay, Sources
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.instance import Instance
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.by_value import SENT_BY_VALUE
from rayraft.machine.pickling.recursion import with_deep_stack
from rayraft.machine.pickling.unpickling import loads_result
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sharding.routes import PEEK_QUERY
from rayraft.ray.admin.backup_urls import SHARD_BACKUP_NAME, local_backup
from rayraft.ray.sharding.backups import verify_complete
from rayraft.storage.backup import open_backup, verify_backup
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from rayraft.storage.state.state_db import StateDatabase

_CHUNK_BYTES = 8 << 20
_ANSWER_FILE = "answer"


def read_backup(location: str, function: Callable[[Any], Any] | None) -> Any:
    """Do what `rayraft.peek` does for a backup."""
    with SENT_BY_VALUE.set(lambda code: code is function):  # the stored version of its module may lack it
        call = encode_call(PEEK_QUERY, (function,), {})
    with local_backup(location) as path:
        if path.is_dir() and not any(SHARD_BACKUP_NAME.fullmatch(file.name) for file in path.iterdir()):
            raise BadCall(
                f"peek needs a handle or the path of a backup, but {location!r} is a directory without a backup. If "
                "it is an archive, start a copy with `rayraft restore ARCHIVE --name copy --nodes 1 --data-dir DIR`, "
                'and peek at rayraft.connect("copy")'
            )
        files = verify_complete(path) if path.is_dir() else {path: verify_backup(path)}
        results = [_ask_child(file, call) for file in files]
    return results if len(results) > 1 else results[0]


def _ask_child(file: Path, call: bytes) -> Any:
    with tempfile.TemporaryDirectory(prefix="rayraft-peek-") as scratch:
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-P", "-m", __name__, str(file), scratch]
        if status := subprocess.run(command, input=call, env=environment, check=False).returncode:
            raise QueryAborted(f"the process that read {file} exited with status {status}. Check its output and memory")
        result, traceback, sources = pickle.loads((Path(scratch) / _ANSWER_FILE).read_bytes())
    if type(result) is Raised:
        error = result.error()
        error.add_note(f"Raised while reading {file} (most recent call last):\n{traceback}")
        raise error
    try:
        return unwrap_result(result)
    except Unreadable:  # this process lacks the classes, or has another version of them
        with Overlay(sources).installed():
            return loads_result(result.data)


class _BackupMachine(ObjectMachine):
    def _bind_class(self) -> None:
        """Make the modules of the class importable, as a node does."""
        super()._bind_class()
        if (overlay := self.instance.loaded_class.names.overlay) is not None:
            overlay.install()


def _load(file: Path, scratch: Path, database: StateDatabase) -> Instance:
    snapshots = FileSnapshotStore(scratch / "snapshots")
    with open_backup(file) as (header, stream):
        offset = 0
        while data := stream.read(_CHUNK_BYTES):
            offset = snapshots.receive(header.meta, offset, data)
    snapshots.finish(header.meta)
    try:
        initial_class = load_initial_class(header.machine)
    except ImportError as error:
        raise ClassNotLoadable(f"the class in {file} needs a module ({error}). Install it here") from None
    machine = ReplicatedMachine(_BackupMachine(*initial_class, blank=True))
    machine.rows.engine = database
    database.reset(*snapshots.files(header.meta))
    with snapshots.load(header.meta) as stream:
        machine.restore(stream)
    return machine.instance


def _evaluate(instance: Instance, call: bytes) -> Any:
    [function] = load_call(decode_msgpack_call(call), instance.loaded_class.names).args
    obj = instance.obj
    with instance.rows.writable():
        if function is None:
            return pickle_result(obj)
        if instance.is_built_in:  # a store keeps its values pickled, and a result has them unpickled
            with current_rows(None):
                obj = unwrap_result(pickle_result(obj))
        return pickle_result(function(obj))


def _answer(file: Path, scratch: Path, call: bytes) -> tuple[Any, str, Sources]:
    """Return the result, the traceback if that is an error, and the user's stored modules."""
    try:
        with closing(StateDatabase(scratch / "state")) as database:
            instance = _load(file, scratch, database)
            result = _evaluate(instance, call)
    except Exception as error:
        traceback = format_traceback(error)
        return Raised.of(error), traceback, {}
    overlay = instance.loaded_class.names.overlay
    sources = {} if overlay is None else overlay.sources
    return result, "", {name: source for name, source in sources.items() if not name.startswith("rayraft.")}


if __name__ == "__main__":
    backup, directory = map(Path, sys.argv[1:])
    answer = with_deep_stack(lambda: _answer(backup, directory, sys.stdin.buffer.read()))
    (directory / _ANSWER_FILE).write_bytes(pickle.dumps(answer))

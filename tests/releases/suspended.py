"""Store suspended workflows and schedules of a module and of a script, or resume them and print the outcomes.

``python -m tests.releases.suspended MODE FILE`` needs neither Ray nor rocksdict. `programs/parcels` has the code. The
modes are ``store``, ``resume`` without that program, ``import`` with it on the import path, and ``replace``, in which
the program also follows the advice of the errors.
"""

import json
import lzma
import os
import runpy
import shutil
import sys
import tempfile
from functools import wraps
from importlib import import_module
from pathlib import Path, PurePosixPath
from types import ModuleType
from typing import Any
from unittest.mock import patch

import cloudpickle
import msgspec

import rayraft
from rayraft.client.process.identity import this_process
from rayraft.machine.code.classes import pack_class
from rayraft.raft.types import HardState
from rayraft.ray.startup.initial_class import attach_module_sources
from rayraft.testing import group
from rayraft.testing.node import replica_execution_context
from rayraft.workflows.engine import suspension
from tests.releases.unfinished import HOUR, Deployment, StoredWork

FILE = "suspended.msgpack.xz"
PROGRAM = Path(__file__).parent / "programs" / "parcels" / "parcels.py"
KINDS = "module", "script"
WORKFLOWS = "deliver", "sort", "lose"
RUNS = [f"{kind}/{workflow}" for kind in KINDS for workflow in WORKFLOWS]


class Depot(Deployment):
    def store_program(self, folder: str) -> bytes:
        """Run a copy of the program, so that the stored file name leads nowhere later."""
        script = runpy.run_path(shutil.copy(PROGRAM, folder), run_name="__main__")
        sys.path.insert(0, folder)
        for kind, names in zip(KINDS, (vars(import_module("parcels")), script), strict=True):
            parcel = names["Parcel"](PurePosixPath("north/7"))
            arguments = (self.coord, parcel), (), (parcel,)
            for workflow, args in zip(WORKFLOWS, arguments, strict=True):
                rayraft.Flow(self.coord, f"{kind}/{workflow}", names[workflow], *args).start()
            rayraft.Schedule(self.coord, f"yearly {kind}", "0 0 1 1 *", names["count"]).start()
        self.wait_until(lambda runs: all(each["state"] == "resting" for each in runs.values()))
        self._group.close()
        self._work.entries = self._log.entries(1, self._log.last_index() + 1, sys.maxsize)
        self._work.hard_state = self._log.hard_state()
        return lzma.compress(msgspec.msgpack.encode(self._work))

    def resume_program(self, *, replaces: bool) -> dict[str, Any]:
        with replica_execution_context():
            self._group.node._replica.processes_ended([self._work.process])
        rayraft.Queue(self.coord, "depot").put("a replay must not see this job")
        self._group.run_host.ensure_workers(self.coord)
        for name in RUNS:
            rayraft.Flow(self.coord, name).send("go")
        self._await_runs()
        if replaces:
            self._replace_script()
            self._await_runs()
        found = {name: self._outcome(name) for name in RUNS}
        for kind in KINDS:
            found[f"{kind}/next"] = self._next_tick(kind)
        self.wait_until(lambda _: all(self.coord.runs(f"yearly {kind}/") for kind in KINDS), 30 * 24 * HOUR)
        for kind in KINDS:
            found[f"{kind}/tick"] = self._outcome(min(self.coord.runs(f"yearly {kind}/")))
        self._group.close()
        return found

    def _await_runs(self) -> None:
        self.wait_until(lambda runs: all(runs[name]["state"] in ("done", "failed") for name in RUNS), 1.0)

    def _replace_script(self) -> None:
        script = sys.modules["__main__"] = ModuleType("__main__")
        script.__file__ = str(PROGRAM)
        exec(compile(PROGRAM.read_text(), PROGRAM, "exec"), vars(script))
        for workflow in WORKFLOWS:
            rayraft.Flows(self.coord).upgrade(getattr(script, workflow), "script/")
            rayraft.Flow(self.coord, f"script/{workflow}").retry()
        rayraft.Schedule(self.coord, "yearly script", "0 0 1 1 *", script.count).start()

    def _next_tick(self, kind: str) -> str:
        try:
            return str(rayraft.Schedule(self.coord, f"yearly {kind}").next_run())
        except rayraft.Unreadable as error:
            return str(error)

    def _outcome(self, name: str) -> Any:
        self.wait_until(lambda runs: runs[name]["state"] in ("done", "failed"))
        run = rayraft.Flow(self.coord, name)
        return run.result() if run.status()["state"] == "done" else run.status()["error"]


def resume(path: Path, mode: str) -> dict[str, Any]:
    if mode != "resume":
        sys.path.insert(0, str(PROGRAM.parent))
    current = pack_class(rayraft.Coordinator)
    depot = Depot(StoredWork.read(path), "after")
    depot.upgrade(current)
    # The handles in the runs' arguments name the writer's sandbox.
    with patch.object(group, "_find_open_group", wraps(group._find_open_group)(lambda *_: depot._group)):
        return depot.resume_program(replaces=mode == "replace")


def store(path: Path) -> None:
    suspension.SUSPEND_AFTER_SECONDS = 0.0
    founding = attach_module_sources(cloudpickle.dumps((rayraft.Coordinator, (), {})))
    depot = Depot(StoredWork(sys.version_info[:2], this_process(), founding, [], HardState()), "before")
    path.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        path.write_bytes(depot.store_program(folder))


if __name__ == "__main__":
    mode, path = sys.argv[1], Path(sys.argv[2])
    os.environ["PARCELS_PHASE"] = "before" if mode == "store" else "after"
    if mode == "store":
        store(path)
    else:
        print(json.dumps(resume(path, mode)))

"""The applications keep their answers through upgrades, restarts and reshards that die at random steps, without Ray."""

import random
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from rayraft.sharding.operations import ShardCommand, run_plan
from rayraft.sharding.upgrading import ReadClasses, upgrade
from tests.applications.classes.base import Tenants
from tests.applications.program import Part, run_round
from tests.applications.test_events import APPLICATIONS
from tests.machine.shards import Shards
from tests.machine.support import ask, run
from tests.sharding.upgrade_support import execute_on, new_class, shard_class

pytestmark = pytest.mark.long


def execute(shards: Shards, operation: Any) -> Any:
    match operation:
        case ReadClasses():
            return [shard_class(machine) for machine in shards.machines[: shards.table.groups]]
        case ShardCommand(number, method, args, is_query):
            return (ask if is_query else run)(shards.machines[number], method, *args)
    return execute_on(shards.machines[operation.group], operation)


def test_answers_survive_interrupted_reshards(tmp_path: Path) -> None:
    for package in APPLICATIONS.values():
        pytest.importorskip(package, reason="needs the `applications` extra")
    (checkpoint := tmp_path / "checkpoint").write_text("".join(f"{number}.5\n" for number in range(8)))

    class Application(Tenants):
        classes = {  # noqa: RUF012
            name: getattr(import_module(f"tests.applications.classes.{name}"), name.title().replace("_", ""))
            for name in APPLICATIONS
        }

        def __init__(self) -> None:
            super().__init__(str(checkpoint))

    class Migrated(Application):
        @classmethod
        def __rayraft_migrate__(cls, old: Application) -> Migrated:
            vars(new := cls.__new__(cls)).update(vars(old), migrations=old.migrations + 1)
            return new

    rng, shards = random.Random(0), Shards(Application)
    seed = ask(shards.machines[0], "initial_seed")
    plain = {name: cls(str(checkpoint), seed) for name, cls in Application.classes.items()}
    for number, (cls, count) in enumerate([(Migrated, 1), (Application, 3), (Migrated, 1), (Application, 2)]):
        run_plan(upgrade(new_class(cls)), partial(execute, shards))
        shards.reshard(count, dies_after=rng.randrange(20, 60))
        shards.restart()
        shards.reshard(count)
        assert {machine._object.migrations for machine in shards.machines[:count]} == {1 + number // 2}
        for name, app in plain.items():
            expected = run_round(name, number, app, app)
            for tenant in Tenants.names:
                reader, writer = (Part(shards.call, method, tenant, name) for method in ("read", "write"))
                assert run_round(name, number, reader, writer) == expected, f"{name} of {tenant} in {count} shards"

"""What is accepted as the class of a group: Ray's actor classes are, and a refusal names its cause."""

import importlib
import sys
from collections import OrderedDict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.cli.common import find_class
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.user_class import unwrap_user_class

MODULE = """
import dataclasses

import ray

import rayraft


@dataclasses.dataclass
class Total:
    value: int


@ray.remote(num_cpus=1)
class Counter:
    STEP = 1

    def __init__(self):
        self.total = Total(0)

    @rayraft.command
    def add(self, times: int = 1):
        self.total.value += times * Counter.STEP
        return self.total
"""


@ray.remote
class Counter:
    STEP = 1

    def __init__(self) -> None:
        self.value = 0

    @rayraft.command
    def add(self) -> int:
        self.value += Counter.STEP
        return self.value


def test_ray_remote_actor_class_is_unwrapped_to_the_user_class() -> None:
    assert unwrap_user_class(Counter)().add() == 1
    assert find_class(f"{__name__}:Counter") is Counter  # `restore` needs its options


def test_class_rename_decorator_can_be_applied_on_top_of_ray_remote() -> None:
    assert rayraft.renamed_from("old_actors.Counter")(Counter) is Counter
    assert vars(unwrap_user_class(Counter))["__rayraft_formerly__"] == [("old_actors", "Counter")]


@pytest.mark.parametrize("wrapper", [Counter.options(num_cpus=2), type("ActorClass", (), {})()], ids=["options", "new"])
def test_actor_wrapper_that_hides_its_class_is_rejected_with_a_hint(wrapper: Any) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=r"remove @ray\.remote"):
        unwrap_user_class(wrapper)


@pytest.mark.parametrize(
    ("base", "cause"),
    [
        (dict, r"Store is a subclass of dict.*self\.data = dict\(\)"),
        (OrderedDict, "Store is a subclass of dict"),
        (list, "Store is a subclass of list"),
        (deque, "Store inherits __reduce__ from deque"),
    ],
)
def test_unsupported_base_class_is_named_in_the_error(base: type, cause: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=cause):
        marked_methods(type("Store", (base,), {"put": rayraft.command(lambda self: None)}))


@pytest.mark.long
def test_check_determinism_accepts_a_ray_actor_class() -> None:
    rayraft.check_determinism(Counter, [("add", ())])


@pytest.mark.cluster
def test_ray_actor_class_works_through_start_restart_upgrade_and_backup_restore(
    start_group: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def load(text: str) -> Any:
        (tmp_path / "actor_counter.py").write_text(text)
        monkeypatch.delitem(sys.modules, "actor_counter", raising=False)
        importlib.invalidate_caches()
        return importlib.import_module("actor_counter")

    def start(module: Any) -> Any:
        return start_group(module.Counter, name="actor", nodes=1, data_dir=tmp_path / "data")

    monkeypatch.syspath_prepend(tmp_path)
    counter = start(module := load(MODULE))
    assert counter.add() == module.Total(1)
    counter.cluster.shutdown()

    counter = start(module := load(MODULE))
    assert counter.add(2) == module.Total(3)
    assert counter.cluster.status()[1].version == 0, "the class has not been edited"

    module = load(MODULE.replace("STEP = 1", "STEP = 100"))
    assert counter.cluster.upgrade(module.Counter) == 1
    assert counter.add().value == 103
    counter.cluster.backup(tmp_path / "backup")
    counter.cluster.shutdown()

    copy = rayraft.restore(tmp_path / "backup", module.Counter, name="copy", nodes=1, data_dir=tmp_path / "copy")
    try:
        assert copy.add().value == 203
    finally:
        copy.cluster.shutdown()

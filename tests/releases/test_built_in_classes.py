"""Every stored version of a built-in class takes an ordinary upgrade to the installed one."""

import importlib
import pickle
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import rayraft
from rayraft.coordination.coordinator_check import OPTIONAL_METHODS, REQUIRED_COMMAND
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code import classes
from rayraft.machine.code.classes import pack_class, read_attached_sources, unpack_class, with_attached_sources
from rayraft.machine.code.modules import uninstall_overlay, unpack_sources
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.ray.startup.initial_class import founding_machine, make_initial_machine
from tests.machine.support import ask, run
from tests.releases.support import Disk, Sample, StoredGroup, plant, samples
from tests.releases.test_data import further_command
from tests.replica.support import Caller

BUILT_IN = [
    each for each in samples() + samples(backups=True) if each.values[0].found["class"] in ("KeyValue", "Coordinator")
]
WITH_FORMER_NAMES = next(each.values[0] for each in BUILT_IN if each.id == "571d4df/coordination")
SUBCLASS = """
import rayraft

class Subclass(rayraft.{base}):
    def __getstate__(self):
        return dict(vars(self))

    def __setstate__(self, state):
        vars(self).update(state)
"""


@pytest.fixture(autouse=True)
def one_group_in_a_process() -> Iterator[None]:
    yield
    uninstall_overlay()
    classes.load_first_working_pickle.cache_clear()


@pytest.mark.long
@pytest.mark.parametrize("sample", BUILT_IN)
def test_stored_class_is_upgraded_with_all_its_data(sample: Sample, tmp_path: Path) -> None:
    cls = getattr(rayraft, sample.found["class"])
    packed = pack_class(cls)
    queries = sample.found["answers"]
    stored_answers = [answer for *_, answer in queries]
    version = sample.found["version"]
    if sample.is_backup:
        data_dir, founding = tmp_path, plant(sample.path, tmp_path)
    else:
        data_dir, founding = sample.unpack(tmp_path), (cls, (), {})

    group = StoredGroup(data_dir, founding)
    leader = group.catch_up()
    caller = Caller(group, leader)
    assert caller.run(leader, UPGRADE_COMMAND, version, packed, True) == version + 1
    assert group.answers(queries) == stored_answers
    assert leader.machine.machine.methods.keys() == marked_methods(cls).keys()

    caller.run(leader, *further_command(cls))
    answers = group.answers(queries)
    assert answers != stored_answers
    group.save_all()
    group.close()

    reopened = StoredGroup(data_dir, founding)
    reopened.catch_up()
    assert reopened.answers(queries) == answers
    reopened.close()


def test_client_accepts_exactly_the_stored_coordinators_that_have_all_its_methods() -> None:
    required = marked_methods(rayraft.Coordinator).keys() - OPTIONAL_METHODS
    for each in BUILT_IN:
        methods = each.values[0].found["methods"]
        assert (REQUIRED_COMMAND in methods) == (methods.keys() >= required), each.id


@pytest.mark.parametrize(
    ("base", "commands", "query"),
    [
        ("KeyValue", [("follow",), ("put", "a", 1)], ("scan",)),
        (
            "Coordinator",
            [("acquire", "lock/a", "m/1/a#1"), ("acquire", "lock/a", "m/2/a#1"), ("put", "queue/a", "m/1/a#2", [1])],
            ("overview",),
        ),
    ],
    ids=["KeyValue", "Coordinator"],
)
def test_subclass_that_has_pickled_the_helper_classes_under_their_former_names_is_upgraded(
    base: str, commands: list[tuple], query: tuple, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "own_state.py").write_text(SUBCLASS.format(base=base))
    monkeypatch.syspath_prepend(tmp_path)
    subclass = importlib.import_module("own_state").Subclass
    monkeypatch.setitem(sys.modules, "own_state", sys.modules.pop("own_state"))  # removed after the test
    current = pack_class(subclass)
    disk = Disk.all_of(WITH_FORMER_NAMES.unpack(tmp_path / "sample"))[1]
    built_in_sources = unpack_sources(read_attached_sources(founding_machine(str(disk.path))).sources)
    sources = unpack_sources(unpack_class(current).sources) | built_in_sources
    stored = with_attached_sources(pickle.dumps((subclass, (), {})), sources)

    machine = make_initial_machine(stored)
    for command in commands:
        run(machine, *command)
    answer = ask(machine, *query)
    state = machine.upgrades.pickled_state()
    assert b"Notes" in state or b"Places" in state

    machine.upgrades.dry_run(state, current)
    assert run(machine, UPGRADE_COMMAND, 0, current, True) == 1
    assert ask(machine, *query) == answer

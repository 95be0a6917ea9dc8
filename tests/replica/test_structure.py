"""A replica reaches each component through the part that owns it, and no component reaches the `Replica`."""

import ast
import graphlib
import io
import re
from dataclasses import fields
from pathlib import Path
from typing import Any, get_protocol_members
from unittest.mock import Mock

import pytest

import rayraft.replica
from rayraft.machine.pickling.recursion import save_to_bytes
from rayraft.machine.protocol import StateMachine
from rayraft.machine.wire.requests import Fragment, Status, reply
from rayraft.replica import Replica
from rayraft.replica.parts import Part
from tests.replica.support import Group

PACKAGE = Path(rayraft.replica.__file__).parent
THROUGH_THE_MACHINE = re.compile(r"machine\.machine\b")
DEADLINES = ("next_deadline", "next_due", "due_at", "next_expiry", "next_proposal_at", "next_chunk_due_at")
LONG_AGO = -1.0
THE_MACHINE = r"(shared\.|self\._?)?machine"
MODULES = sorted(file for file in PACKAGE.rglob("*.py") if file.stem not in ("__init__", "replica"))


def imports(source: str) -> set[str]:
    """Return the modules that ``source`` imports, including those imported only for type checking."""
    modules = set[str]()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            modules.add(node.module or "")
    return modules


def leaks_of_self(source: str) -> list[str]:
    """Return where ``source`` uses ``self`` as a value, or passes one of its own methods to a constructor."""
    nodes = list(ast.walk(ast.parse(source)))
    methods = {
        f"self.{node.name}"
        for node in nodes
        if isinstance(node, ast.FunctionDef) and "property" not in map(ast.unparse, node.decorator_list)
    }
    owners = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    leaks = ["self" for node in nodes if isinstance(node, ast.Name) and node.id == "self" and node not in owners]
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func)[0].isupper():
            arguments = (*node.args, *(keyword.value for keyword in node.keywords))
            leaks += [name for name in map(ast.unparse, arguments) if name in methods]
    return leaks


def members_used(source: str, owner: str) -> set[str]:
    """Return the attributes that ``source`` takes from the expressions that match the pattern ``owner``."""
    attributes = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute))
    return {node.attr for node in attributes if re.fullmatch(owner, ast.unparse(node.value))}


def is_from_package(value: object) -> bool:
    return type(value).__module__.startswith("rayraft.replica.")


def parts(replica: Replica) -> dict[str, Part]:
    return {name: value for name, value in vars(replica).items() if isinstance(value, Part)}


def components(replica: Replica) -> dict[str, Any]:
    """Return the components by their paths, such as ``writes.proposer``."""
    return {
        f"{part_name}.{name}": value
        for part_name, part in parts(replica).items()
        for name, value in vars(part).items()
        if is_from_package(value)
    }


def called_components(replica: Replica, method: str) -> list[str]:
    """Call ``method`` on the replica, and return the components on which it calls the same method, in order."""
    called: list[str] = []
    for name, component in components(replica).items():
        if hasattr(component, method):
            setattr(component, method, lambda *_, name=name: called.append(name))
    arguments = [reply(Status.BUSY)] if method == "reject_all" else []
    getattr(replica, method)(*arguments)
    return called


@pytest.fixture
def replica() -> Replica:
    """A replica that has the optional components too."""
    group = Group()
    group.start(1, background_store=group.logs[1])
    group[1].enable_agreement(salt=1)
    return group[1]


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.stem)
def test_components_do_not_import_the_replica_module(module: Path) -> None:
    assert not imports(module.read_text()) & {"rayraft.replica", "rayraft.replica.replica"}


def test_replica_components_have_no_import_cycle() -> None:
    names = {part: ".".join(part.relative_to(PACKAGE.parents[1]).with_suffix("").parts) for part in MODULES}
    graphlib.TopologicalSorter({name: imports(part.read_text()) for part, name in names.items()}).prepare()


def test_replica_passes_its_components_no_callbacks_except_its_halt_and_submit_methods() -> None:
    assert set(leaks_of_self((PACKAGE / "replica.py").read_text())) == {"self.halt", "self.submit"}


def test_no_component_holds_a_reference_to_the_replica(replica: Replica) -> None:
    for name, component in components(replica).items():
        assert not any(isinstance(value, Replica) for value in getattr(component, "__dict__", {}).values()), name


def test_each_component_belongs_to_exactly_one_part(replica: Replica) -> None:
    owned = list(components(replica).values())
    assert len({*map(id, owned)}) == len(owned)
    allowed = {id(replica.shared), *(id(getattr(replica.shared, field.name)) for field in fields(replica.shared))}
    others = [value for value in vars(replica).values() if is_from_package(value) and not isinstance(value, Part)]
    assert [value for value in others if id(value) not in allowed] == []


@pytest.mark.parametrize("method", ["check", "close", "reject_all"])
def test_replica_calls_the_method_once_on_each_component_that_has_it(replica: Replica, method: str) -> None:
    expected = [name for name, component in components(replica).items() if hasattr(component, method)]
    assert expected
    assert sorted(called_components(replica, method)) == sorted(expected)


def test_proposer_rejects_last_because_a_rejected_caller_may_submit_again(replica: Replica) -> None:
    assert called_components(replica, "reject_all")[-1] == "writes.proposer"


def test_deadline_of_each_component_reaches_the_replica(replica: Replica) -> None:
    # Some deadlines count only while there is such work.
    replica.machine.observer.results.is_in_use = True
    replica.reads.query_runner.deferred_queries[1] = Mock()
    replica.snapshots.sender.transfers_by_follower[2] = Mock()
    deadlines = [(each, name) for each in components(replica).values() for name in DEADLINES if hasattr(each, name)]
    assert {name for _, name in deadlines} == set(DEADLINES)
    for component, name in deadlines:
        cls = type(component)
        component.__class__ = type(cls.__name__, (cls,), {name: property(lambda _: LONG_AGO)})
        assert replica.next_deadline == LONG_AGO, f"{cls.__name__}.{name}"
        component.__class__ = cls


def test_no_two_parts_handle_the_same_message(replica: Replica) -> None:
    handlers = [item for part in parts(replica).values() for item in part.handlers.items()]
    assert handlers
    assert all(replica.handlers[key] == handler for key, handler in handlers)


def test_components_know_neither_the_class_of_the_state_machine_nor_its_rows() -> None:
    for file in [*MODULES, PACKAGE / "replica.py"]:
        source = file.read_text()
        assert not re.search(r"\b(Replicated|Object)Machine\b", source), file
        assert file.stem in ("checkpointer", "disk_state") or not re.search(r"machine\.rows\b|\.in_use", source), file


def test_state_machine_lists_exactly_what_a_node_uses() -> None:
    used = set[str]()
    for source in map(Path.read_text, PACKAGE.rglob("*.py")):
        if imports(source) & {"rayraft.replica.shared", "rayraft.machine.protocol"}:  # it can get the machine
            used |= members_used(source, THE_MACHINE)
    for file in (PACKAGE.parent / "ray" / "process").rglob("*.py"):
        used |= members_used(file.read_text(), r".*replica\.machine")
    assert used == get_protocol_members(StateMachine)


def test_restore_keeps_the_parts_that_components_hold() -> None:
    machine = Group()[1].machine
    names = ("archive", "digests", "fragments", "inputs", "instance", "observer", "services", "sessions", "validator")
    parts = {name: getattr(machine, name) for name in names}
    empty = save_to_bytes(machine.save)
    machine.fragments.add(1, Fragment(0, 2, b"a"))
    machine.archive.log_bytes = 1
    machine.restore(io.BytesIO(empty))
    assert all(getattr(machine, name) is part for name, part in parts.items())
    assert (machine.fragments.received, machine.archive.log_bytes) == (0, 0)


def test_replica_and_ray_code_never_access_the_inner_state_machine() -> None:
    files = [*PACKAGE.rglob("*.py"), *(PACKAGE.parent / "ray").rglob("*.py")]
    assert not [file for file in files if THROUGH_THE_MACHINE.search(file.read_text())]


def test_structure_checks_detect_sample_violations() -> None:
    assert all(map(THROUGH_THE_MACHINE.search, ["replica.machine.machine.cls", "self._machine.machine, None"]))
    assert imports("if TYPE_CHECKING:\n    from rayraft.replica.replica import Replica") == {"rayraft.replica.replica"}
    assert leaks_of_self("def turn(self): Part(self, self.raft, then=self.turn)") == ["self", "self.turn"]
    assert members_used("self._machine.save(shared.machine.archive.fenced)", THE_MACHINE) == {"save", "archive"}

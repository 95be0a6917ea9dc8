"""The parts of a replica are given what they need, and never the `Replica` that owns them."""

import ast
import graphlib
import io
import re
from pathlib import Path
from typing import get_protocol_members

import pytest

import rayraft.replica
from rayraft.machine.pickling.recursion import save_to_bytes
from rayraft.machine.protocol import StateMachine
from rayraft.machine.wire.requests import Fragment
from rayraft.replica import Replica
from tests.replica.support import Group

PACKAGE = Path(rayraft.replica.__file__).parent
THROUGH_THE_MACHINE = re.compile(r"machine\.machine\b")
PARTS = sorted(file for file in PACKAGE.rglob("*.py") if file.stem not in ("__init__", "replica"))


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


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.stem)
def test_components_do_not_import_the_replica_module(part: Path) -> None:
    assert not imports(part.read_text()) & {"rayraft.replica", "rayraft.replica.replica"}


def test_replica_components_have_no_import_cycle() -> None:
    names = {part: ".".join(part.relative_to(PACKAGE.parents[1]).with_suffix("").parts) for part in PARTS}
    graphlib.TopologicalSorter({name: imports(part.read_text()) for part, name in names.items()}).prepare()


def test_replica_passes_its_components_no_callbacks_except_its_halt_and_submit_methods() -> None:
    assert set(leaks_of_self((PACKAGE / "replica.py").read_text())) == {"self.halt", "self.submit"}


def test_no_component_holds_a_reference_to_the_replica() -> None:
    for part in vars(Group()[1]).values():
        if type(part).__module__.startswith("rayraft."):
            assert not any(isinstance(value, Replica) for value in getattr(part, "__dict__", {}).values()), part


def test_components_get_parts_of_the_state_machine_and_never_the_whole() -> None:
    for file in PARTS:
        source = file.read_text()
        assert not re.search(r"\b(Replicated|Object)Machine\b", source), file
        assert file.stem in ("checkpointer", "disk_state") or not re.search(r"machine\.rows\b|\.in_use", source), file


def test_state_machine_only_applies_queries_saves_and_restores() -> None:
    assert get_protocol_members(StateMachine) == {"apply", "queries", "save", "restore"}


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

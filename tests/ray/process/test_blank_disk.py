"""How a node starts on a blank disk, before Ray or another node uses it."""

import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.machine.code.modules import Overlay, restoring_overlay, uninstall_overlay
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.ray.startup.initial_class import attach_module_sources
from tests.disks.support import Order, solo_spec
from tests.machine.support import Journal


class Counted:
    made = 0

    def __init__(self) -> None:
        Counted.made += 1
        self.number = Counted.made

    @rayraft.command
    def change(self) -> None: ...


class Locked:
    def __init__(self) -> None:
        self.total = 0
        self.lock = threading.local()

    @rayraft.command
    def change(self) -> None: ...


class Strict(Journal):
    def __init__(self, size: int) -> None:
        super().__init__()
        if size < 0:
            raise ValueError(f"no such size: {size}")


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[NodeService]]:
    made: list[NodeService] = []
    yield made
    for node in made:
        node.stop()


def spec_of(directory: Path, cls: type, *args: Any, **kwargs: Any) -> NodeSpec:
    spec = replace(solo_spec(Order(directory=str(directory))), niceness=None)
    return replace(spec, machine=cloudpickle.dumps((cls, args, kwargs)))


def formatted(nodes: list[NodeService], directory: Path, cls: type, *args: Any, **kwargs: Any) -> NodeReport:
    nodes.append(NodeService(spec_of(directory, cls, *args, **kwargs)))
    return nodes[-1].format("a-cluster", (1,))


def test_format_reports_a_digest_of_the_initial_state(nodes: list[NodeService], tmp_path: Path) -> None:
    one, other = (formatted(nodes, tmp_path / name, Journal).initial for name in "ab")
    assert one == other != b""
    one, other = (formatted(nodes, tmp_path / name, Counted).initial for name in "cd")
    assert one != other


def test_bootstrap_does_not_construct_the_object_again_after_computing_its_digest(
    nodes: list[NodeService], tmp_path: Path
) -> None:
    initial = formatted(nodes, tmp_path / "node", Counted).initial
    made = Counted.made
    assert nodes[0].seal().state is NodeState.RUNNING
    assert Counted.made == made
    assert nodes[0].lifecycle.machine is not None
    assert nodes[0].lifecycle.machine.linear_digest() == initial


def test_unpicklable_object_is_rejected_before_anything_is_written(nodes: list[NodeService], tmp_path: Path) -> None:
    report = formatted(nodes, tmp_path / "node", Locked)
    assert isinstance(report.error, rayraft.BadConfiguration)
    assert "the attribute 'lock' of Locked cannot be pickled" in str(report.error)
    assert not (tmp_path / "node").exists()


@pytest.mark.parametrize(
    ("args", "words"), [((-1,), "ValueError: no such size: -1"), ((), "missing 1 required positional argument: 'size'")]
)
def test_constructor_error_is_reported_without_a_traceback(
    nodes: list[NodeService], tmp_path: Path, args: tuple[int, ...], words: str
) -> None:
    report = formatted(nodes, tmp_path / "node", Strict, *args)
    assert isinstance(report.error, rayraft.BadConfiguration)
    assert str(report.error).startswith("Strict cannot be created")
    assert words in str(report.error)
    assert "Traceback" not in str(report.error)
    assert not (tmp_path / "node").exists()


@pytest.fixture
def elsewhere(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Make a module to describe a node with. The returned function removes it, as where the node runs."""
    module = ModuleType("only_at_home")
    exec("import rayraft\nclass Shy:\n    @rayraft.command\n    def change(self): ...\n", vars(module))
    monkeypatch.setitem(sys.modules, "only_at_home", module)
    return lambda: monkeypatch.delitem(sys.modules, "only_at_home")


def test_requesting_a_node_report_does_not_install_the_import_hook_for_stored_modules(
    nodes: list[NodeService], tmp_path: Path
) -> None:
    """A supervisor may ask for a report, on another thread, while the node joins."""
    spec = spec_of(tmp_path / "node", Counted)
    with restoring_overlay():
        nodes.append(NodeService(replace(spec, machine=attach_module_sources(spec.machine))))
        uninstall_overlay()
        assert nodes[0].report().methods == {"change": True}
        assert Overlay.current is None


def test_missing_module_error_names_the_module_and_the_fix(
    nodes: list[NodeService], tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    spec = spec_of(tmp_path / "node", sys.modules["only_at_home"].Shy)
    elsewhere()
    nodes.append(NodeService(spec))
    assert nodes[0].report().state is NodeState.BLANK
    report = nodes[0].format("a-cluster", (1,))
    assert isinstance(report.error, rayraft.ClassNotLoadable)
    assert "No module named 'only_at_home'" in str(report.error)
    assert "working_dir" in str(report.error)
    assert not (tmp_path / "node").exists()


def test_module_missing_at_restart_fails_with_class_not_loadable(
    nodes: list[NodeService], tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    spec = spec_of(tmp_path / "node", sys.modules["only_at_home"].Shy)
    nodes.append(NodeService(spec))
    nodes[0].format("a-cluster", (1,))
    assert nodes[0].seal().state is NodeState.RUNNING
    nodes[0].stop()
    elsewhere()
    nodes.append(NodeService(spec))
    report = nodes[1].report()
    assert (report.state, report.methods) == (NodeState.FAILED, {})
    assert isinstance(report.error, rayraft.ClassNotLoadable)
    assert "Traceback" not in str(report.error)

"""The rooms of the package: which may import from which, and which touch Ray.

Between packages, every import counts, including those for type checkers and those inside functions.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "rayraft"
ALWAYS = {"errors", "formats", "util", "versions"}
MAY_IMPORT = {
    "errors": set[str](),
    "util": set[str](),
    "versions": set[str](),
    "formats": set[str](),
    "raft": set[str](),
    "links": set[str](),
    "storage": {"raft"},
    "machine": {"raft"},
    "archive": {"raft", "storage", "machine"},
    "replica": {"raft", "storage", "machine", "archive"},
    "client": {"raft", "machine"},
    "sharding": {"machine", "client"},
    "ray": {"raft", "links", "storage", "machine", "archive", "replica", "client", "sharding"},
}
MAY_IMPORT["connecting"] = MAY_IMPORT["ray"] | {"ray"}  # only if it is given a name
CORE = {*MAY_IMPORT}
FEATURES = {
    "coordination": {"machine", "client"},
    "workflows": {"storage", "machine", "archive", "client", "ray", "coordination"},
    "gateway": {"raft", "links", "machine", "client", "sharding", "ray", "workflows"},
    "durable_actors": {"machine", "client", "ray"},
    "front_actor": {"machine", "client", "ray"},
}
MAY_IMPORT |= FEATURES
MAY_IMPORT["testing"] = MAY_IMPORT["lab"] = {*MAY_IMPORT}
MAY_IMPORT["bench"] = MAY_IMPORT["lab"] | {"lab"}
MAY_IMPORT_RAY = ("ray/", "workflows/on_ray/", "gateway/actor.py", "durable_actors/", "front_actor/", "lab/", "bench/")


def imported(source: str) -> Iterator[str]:
    """Yield the modules that this text imports."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module == "rayraft":
            yield from (f"rayraft.{alias.name}" if alias.name in MAY_IMPORT else "rayraft" for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module or ""


def wrong_imports(path: str, source: str) -> list[str]:
    room = room_of(path.removesuffix(".py").replace("/", "."))
    allowed = MAY_IMPORT[room] | ALWAYS | {room}
    wrong = []
    for module in imported(source):
        package, _, rest = module.partition(".")
        if package == "rayraft" and room_of(rest) not in allowed:
            wrong.append(module)
        if package == "ray" and not path.startswith(MAY_IMPORT_RAY):
            wrong.append(module)
    return wrong


def files_of(room: str) -> list[Path]:
    return sorted([*(PACKAGE / room).rglob("*.py"), *PACKAGE.glob(f"{room}.py")])


def room_of(module: str) -> str:
    """Return the layer of a module, whose name is relative to the package."""
    return module.partition(".")[0] or "rayraft"


def named(file: Path) -> str:
    return file.relative_to(PACKAGE).as_posix()


@pytest.mark.long
@pytest.mark.parametrize("room", MAY_IMPORT)
def test_each_package_imports_only_from_lower_layers(room: str) -> None:
    wrong = {named(file): wrong_imports(named(file), file.read_text()) for file in files_of(room)}
    assert not {name: found for name, found in wrong.items() if found}


@pytest.mark.long
def test_the_core_imports_no_feature_and_names_their_modules_only_in_its_hooks() -> None:
    assert not [room for room in CORE if MAY_IMPORT[room] & FEATURES.keys()]
    quoted = re.compile(rf"""["']rayraft\.({"|".join(FEATURES)})\b""")
    files = {named(file) for room in CORE for file in files_of(room) if quoted.search(file.read_text())}
    assert files == {"util/hooks.py", "util/lazy.py"}


def find_cycle(sources: dict[str, str]) -> list[str]:
    """Return packages that import one another in a circle, given the text of each module by its relative name."""
    graph: dict[str, set[str]] = {}
    for name, source in sources.items():
        room = room_of(name)
        modules = [module.partition(".") for module in imported(source)]
        used = {room_of(rest) for package, _, rest in modules if package == "rayraft"}
        graph.setdefault(room, set()).update(used - {room})
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return sorted({*error.args[1]})
    return []


@pytest.mark.long
def test_no_import_cycle_spans_two_packages() -> None:
    sources = {}
    for file in PACKAGE.rglob("*.py"):
        name = named(file).removesuffix(".py").removesuffix("__init__").replace("/", ".")
        sources[name] = file.read_text()
    assert not find_cycle(sources)


def run_time_imports(node: ast.AST) -> Iterator[str]:
    """Yield every name that may be an imported module, except for those that only a type checker imports."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    is_for_typing = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in node.orelse if is_for_typing else ast.iter_child_nodes(node):
        yield from run_time_imports(child)


def find_module_cycle(sources: dict[str, str]) -> list[str]:
    """Return modules that import one another in a circle at run time, given the text of each by its full name."""
    graph: dict[str, set[str]] = {}
    for module, source in sources.items():
        names = run_time_imports(ast.parse(source))
        graph[module] = {name if name in sources else name.rpartition(".")[0] for name in names} - {module}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return sorted({*error.args[1]})
    return []


@pytest.mark.long
def test_no_modules_import_one_another_at_run_time() -> None:
    sources = {}
    for file in PACKAGE.rglob("*.py"):
        name = f"rayraft/{named(file)}".removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        sources[name] = file.read_text()
    assert not find_module_cycle(sources)


def test_an_import_in_a_function_closes_a_cycle_of_modules_but_one_for_typing_does_not() -> None:
    upper = {"p.upper": "from p.lower import Base"}
    assert find_module_cycle(upper | {"p.lower": "def f():\n    from p import upper"}) == ["p.lower", "p.upper"]
    assert not find_module_cycle(upper | {"p.lower": "if TYPE_CHECKING:\n    from p import upper"})


def test_a_cycle_is_found_through_imports_for_typing_and_in_functions() -> None:
    sources = {
        "client.handle": "if TYPE_CHECKING:\n    from rayraft.ray.admin import Cluster",
        "ray.admin": "def connect():\n    import rayraft",
        "": "from rayraft.client.handle import Handle",
    }
    assert find_cycle(sources) == ["client", "ray", "rayraft"]
    assert wrong_imports("client/handle.py", sources["client.handle"]) == ["rayraft.ray.admin"]


def test_every_package_has_a_layering_rule() -> None:
    rooms = {path.stem for path in PACKAGE.iterdir() if path.suffix == ".py" or (path / "__init__.py").exists()}
    assert rooms - {"__init__", "cli"} == MAY_IMPORT.keys()


@pytest.mark.long
def test_status_command_does_not_import_the_lab_package() -> None:
    program = (
        "import sys; from rayraft.cli import app; app(['status', '--help'], standalone_mode=False); "
        "print(*[name for name in sys.modules if name.startswith(('rayraft.lab.', 'rayraft.bench.'))])"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()[-1]
    assert not loaded.split()


def test_layering_check_detects_an_import_from_a_higher_layer() -> None:
    source = (
        "import ray.exceptions\ndef f():\n    from rayraft.client import lane\nfrom rayraft.raft.log import RaftLog"
    )
    assert sorted(wrong_imports("replica/replica.py", source)) == ["ray.exceptions", "rayraft.client"]

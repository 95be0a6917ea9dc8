"""Write the public interface of a release to a JSON file: `python -m tests.releases.interface`."""

import dis
import enum
import inspect
import json
import sys
from collections.abc import Iterator
from functools import cached_property
from typing import Any

import rayraft
from rayraft.cli import all_commands
from tests.releases.calls import HERE, commit, outcome_of

FILE = "interface.json"  # only the folder of the last release has one
MADE_BY_USERS = ("ClientConfig", "KeyValue", "Placement", "Settings")  # and the errors; functions return the rest
# Public by name, but only for use in the package.
INTERNAL = {
    "Cluster": {
        "admit",
        "dismiss",
        "handle",
        "leader_report",
        "operator",
        "passed",
        "quick_reports",
        "wait_until_all_have",
    },
    "Settings": {"replica_config", "rules"},
    "start": {"plant", "kept"},  # nobody could have a value for them
}
SPECIAL = ("__await__", "__call__", "__enter__", "__exit__", "__len__")
RETURNED = {  # what public functions return, and users read
    "Configuration": "voters learners witnesses preferred",  # Cluster.configuration()
    "Found": "origin places lost",  # Cluster.found
    "Method": "__call__ remote",  # an attribute of a handle
    "NodeReport": "node_id state error pid directory methods host rss_bytes disk_bytes replica home machine version "
    "niceness recovery",  # Cluster.status()
    "Report": "rows save compare",  # benchmark()
    "ReplicaStatus": "role term leader serves first_index last_index commit applied snapshot match sessions "
    "configuration removed saving snapshot_error diverged divergence checked",
    "Supervision": "steps notes error",  # Cluster.supervision()
}
VALUES = ("NodeState", "Origin")  # enumerations among them
KEYVALUE: list[tuple[Any, ...]] = [  # what each method returns when they are called in this order
    ("put", "a", 1),
    ("put", "b", [2]),
    ("put", 3, 3),
    ("put_many", {"ab": 1, "c": None}),
    ("get", "a"),
    ("get", "x"),
    ("get", "x", "default"),
    ("get_many", ["b", "x"]),
    ("contains", "a"),
    ("contains", "x"),
    ("scan",),
    ("scan", "a"),
    ("scan", "", 2),
    ("scan", "", 2, "ab"),
    ("scan", "", -1),
    ("count",),
    ("increment", "a"),
    ("increment", "new", 5),
    ("increment", "b"),
    ("compare_and_swap", "a", 7, 3),
    ("compare_and_swap", "a", 2, 3),
    ("compare_and_swap", "fresh", None, 1),
    ("delete", "a"),
    ("delete", "x"),
]


def describe() -> dict[str, Any]:
    public = {name: getattr(rayraft, name) for name in sorted(rayraft.__all__)}
    classes = {name: item for name, item in public.items() if inspect.isclass(item)}
    store = rayraft.KeyValue()
    commands = dict(of_commands(all_commands(), "rayraft"))  # first: this loads the lab, for `find`
    return {
        "functions": {name: signature(item, name) for name, item in public.items() if name not in classes},
        "classes": {name: of_class(name, item) for name, item in classes.items()},
        "returned": {name: sorted(set(wanted.split()) & members(find(name))) for name, wanted in RETURNED.items()},
        "values": {name: [member.name for member in find(name)] for name in VALUES},
        "commands": commands,
        "KeyValue": {str(call): outcome_of(lambda call=call: getattr(store, call[0])(*call[1:])) for call in KEYVALUE},
    }


# --- functions and classes --------------------------------------------------------------------------------------------


def signature(function: Any, name: str = "") -> str:
    """Return the parameters with their defaults. A default that is no literal is shown as dots."""
    found = inspect.signature(function)
    plain = [
        parameter.replace(annotation=parameter.empty, default=_plain(parameter.default))
        for parameter in found.parameters.values()
        if parameter.name not in {"self", *INTERNAL.get(name, ())}
    ]
    return str(found.replace(parameters=plain, return_annotation=found.empty)).replace("Ellipsis", "...")


def _plain(default: Any) -> Any:
    literal = default is inspect.Parameter.empty or isinstance(default, (int, float, str, tuple, type(None)))
    return default if literal else ...


def of_class(name: str, cls: type) -> dict[str, Any]:
    is_error = issubclass(cls, Exception)
    found: dict[str, Any] = {}
    if is_error:
        found["bases"] = [base.__name__ for base in cls.__mro__[1:] if base not in (BaseException, object)]
    if name in MADE_BY_USERS or (is_error and "__init__" in vars(cls)):
        found["call"] = signature(cls)
    functions = methods(cls) - INTERNAL.get(name, set())
    found["methods"] = {method: signature(getattr(cls, method)) for method in sorted(functions)}
    found["attributes"] = sorted(members(cls) - methods(cls) - INTERNAL.get(name, set()))
    return {key: value for key, value in found.items() if value}


def _own(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("rayraft")]


def methods(cls: type) -> set[str]:
    found = {name for base in _own(cls) for name, item in vars(base).items() if inspect.isfunction(item)}
    return {name for name in found if name[0] != "_" or name in SPECIAL}


def members(cls: type) -> set[str]:
    """Return the methods, fields and properties, and what ``__init__`` sets."""
    found = methods(cls)
    for fields in ("__dataclass_fields__", "__struct_fields__", "_fields"):
        found |= {*getattr(cls, fields, ())}
    for base in _own(cls):
        found |= {name for name, item in vars(base).items() if isinstance(item, (property, cached_property))}
        if inspect.isfunction(init := vars(base).get("__init__")):
            found |= {each.argval for each in dis.get_instructions(init) if each.opname == "STORE_ATTR"}
    return {name for name in found if name[0] != "_" or name in SPECIAL}


def find(name: str) -> Any:
    """Return a class that users only get from functions, whichever module defines it."""
    modules = [module for key, module in list(sys.modules.items()) if key.startswith("rayraft")]
    found = [item for module in modules if inspect.isclass(item := getattr(module, name, None))]
    wanted = set(RETURNED.get(name, "").split())
    if name in VALUES:  # an internal class may have the same name
        found = [cls for cls in found if issubclass(cls, enum.Enum)]
    return max(found, key=lambda cls: len(wanted & members(cls)))


# --- the command line -------------------------------------------------------------------------------------------------


def of_commands(command: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Return the arguments of each command in order, and its options with their defaults."""
    for name in command.list_commands(None) if hasattr(command, "commands") else ():
        yield from of_commands(command.commands[name], f"{path} {name}")
    arguments, options = {}, {}
    for parameter in command.params:
        need = "required" if parameter.required else "optional"
        if parameter.param_type_name == "argument":
            arguments[parameter.name] = need
        else:
            default = getattr(parameter.default, "value", parameter.default)  # of an enumeration
            if parameter.is_flag:
                default = "flag, on" if default else "flag"
            for name in (*parameter.opts, *parameter.secondary_opts):
                options[name] = need if default is None else str(default)
    yield path, {"arguments": arguments, "options": options}


# --- the file ---------------------------------------------------------------------------------------------------------


def as_text(interface: dict[str, Any]) -> str:
    """Return the JSON with one line for each name."""
    sections = []
    for section, content in interface.items():
        lines = ",\n".join(f"  {json.dumps(name)}: {json.dumps(value)}" for name, value in content.items())
        sections.append(f' "{section}": {{\n{lines}\n }}')
    return "{\n" + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    for previous in HERE.glob(f"*/{FILE}"):
        previous.unlink()
    path = HERE / commit()[:7] / FILE
    path.parent.mkdir(exist_ok=True)
    path.write_text(as_text(describe()))
    print(path)

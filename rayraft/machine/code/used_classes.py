"""Find the script classes that a state or an upgrade uses, for `rayraft.machine.code.argument_classes`."""

from collections.abc import Iterable
from contextlib import suppress
from types import FunctionType
from typing import Any

from rayraft.machine.code.class_parts import is_by_value
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.compatibility import visit_objects
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.state import object_state


def classes_in_state(obj: Any) -> list[type]:
    """Return the by-value classes of everything in a replicated object, and those that they refer to."""
    code: list[Any] = []

    def visit(each: Any) -> None:
        if isinstance(each, (type, FunctionType)):
            code.append(each)
        elif (table := stored_table_of(each)) is not None:
            code.extend(table.classes)

    with suppress(Exception):  # snapshots report a state that cannot be pickled
        visit_objects(object_state(obj), visit, lambda cls: False)
    return _reachable_classes(code)


def upgraded_argument_classes(loaded: LoadedClass) -> list[type]:
    """Return the script classes that an upgrade has brought, but that the group's class does not use."""
    successors = loaded.names.successors
    unmoved = [cls for name, cls in successors.items() if name == (MAIN_MODULE, cls.__name__)]
    own = {(cls.__module__, cls.__name__) for cls in _reachable_classes([loaded.cls])} if unmoved else set()
    reachable = _reachable_classes(cls for cls in unmoved if cls.__module__ == MAIN_MODULE)
    return [cls for cls in reachable if cls.__module__ == MAIN_MODULE and (MAIN_MODULE, cls.__name__) not in own]


def _reachable_classes(code: Iterable[Any]) -> list[type]:
    found: dict[int, type] = {}

    def visit(each: Any) -> None:
        if isinstance(each, type) and is_by_value(each):
            found[id(each)] = each

    for root in code:
        if id(root) not in found and is_by_value(root):
            with suppress(Exception):  # a class attribute may be anything
                pickle_with_visitor(root, visit)
    return [*found.values()]

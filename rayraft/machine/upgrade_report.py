"""Describe what an upgrade changes, and refuse one that hides methods by accident. None of this is part of the log."""

import difflib
import inspect
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace

from rayraft.errors import UpgradeFailed
from rayraft.machine.api.decorators import marked_methods, marks_a_command
from rayraft.machine.code.classes import shipped_sources
from rayraft.machine.code.compatibility import CompatibilityCheck
from rayraft.machine.code.declarations import SCRIPT_INPUTS
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.code.initial_values import ignored_initial_values
from rayraft.machine.code.migration import initial_argument_sources
from rayraft.machine.code.modules import Sources, is_trusted
from rayraft.machine.code.outlines import outline_of
from rayraft.machine.code.remedies import generate_migration_hook, with_arguments
from rayraft.machine.code.successors import was_unpickled
from rayraft.machine.instance import Instance
from rayraft.util.text import printable_lines


# Nodes send the fields as a plain tuple, so add new ones at the end.
@dataclass(frozen=True)
class UpgradeReport:
    """What an upgrade would change. Print it to see everything."""

    added: tuple[str, ...] = ()  # the methods that become callable
    edited: tuple[str, ...] = ()  # the other methods that differ, and the functions, classes and values that they use
    removed: tuple[str, ...] = ()  # the methods that are no longer callable
    # The `repr` of the value that each new attribute gets, unless a migration sets it.
    new_attributes: dict[str, str] = field(default_factory=dict)
    # The `repr` of each edited initial value that has no effect on the stored attribute.
    ignored_values: dict[str, str] = field(default_factory=dict)
    migration: str = ""  # the source of a migration that would apply ``ignored_values``
    diff: str = ""  # a unified diff from the stored source to the new one
    new_fields: tuple[str, ...] = ()  # the fields that stored objects get, each as ``Class.field``
    ignored_options: tuple[str, ...] = ()  # the options of ``@ray.remote`` that differ from those that the nodes keep

    def __str__(self) -> str:
        return printable_lines("\n".join(self._lines())) or "No differences were found"

    def _lines(self) -> Iterator[str]:
        lists = {
            "Added methods": self.added,
            "Edited": self.edited,
            "No longer callable": self.removed,
            "New fields of stored objects": self.new_fields,
            "New attributes, unless a migration sets them": _assignments(self.new_attributes),
            "Edited initial values that do not affect the stored ones": _assignments(self.ignored_values),
        }
        yield from (f"{title}: {', '.join(items)}" for title, items in lists.items() if items)
        if self.ignored_options:
            yield describe_ignored_options(self.ignored_options)
        if self.migration:
            yield "To overwrite the stored values, upgrade with this in the class, or merge it with a new migration:"
            yield f"\n{self.migration}"
        if self.diff:
            yield f"\n{self.diff}"


def describe_ignored_options(names: Collection[str]) -> str:
    return (
        f"The nodes keep their stored actor options, which differ from @ray.remote in {', '.join(names)}. To apply "
        "those of the class, shut the object down, and start it with the new class and ray_actor_options={}"
    )


def _assignments(values: dict[str, str]) -> tuple[str, ...]:
    return tuple(f"{name} = {re.sub(r'\s*\n\s*', ' ', value)}" for name, value in values.items())


def compare_methods(old_methods: Collection[str], cls: type, *, was_marked: bool) -> UpgradeReport:
    """Raise UpgradeFailed if ``cls`` hides methods by marking a command, which the old class ``was_marked`` without."""
    methods = marked_methods(cls)
    removed = sorted({*old_methods} - {*methods})
    hidden = [name for name in removed if inspect.isroutine(inspect.getattr_static(cls, name, None))]
    if hidden and marks_a_command(cls) and not was_marked:
        raise UpgradeFailed(
            f"the new {cls.__name__} marks its first command, so its unmarked methods could no longer be called: "
            f"{', '.join(hidden)}. Mark each with @rayraft.command or @rayraft.query. To hide one on purpose, begin "
            "its name with an underscore, or mark it now and remove the decorator in the next upgrade"
        )
    return UpgradeReport(added=tuple(sorted({*methods} - {*old_methods})), removed=tuple(removed))


def describe_upgrade(instance: Instance, packed: bytes, founding: bytes) -> UpgradeReport:
    """Compare a node's class with the one in ``packed``. ``founding`` is the pickled initial class with its arguments.

    The report lacks what the client adds: the new attributes and the diff. Raises UpgradeFailed or ClassNotLoadable.
    """
    old, new = instance.loaded_class, instance.load_packed_class(packed)
    report = compare_methods(instance.marks, new.cls, was_marked=marks_a_command(old.cls))
    if is_trusted(new.cls):
        return report
    successors = CompatibilityCheck(old, new, instance.services.argument_classes.classes()).successors()
    sources = [_own_sources(each.cls) for each in (old, new)]
    successors = [
        (before, after)
        for before, after in successors
        if was_unpickled(before) or sources[0].get(before.__module__) != sources[1].get(after.__module__)
    ]
    edited = [part for part in edited_code(old.cls, new.cls, successors) if part not in report.added + report.removed]
    new_fields = [
        f"{after.__name__}.{name}"
        for before, after in successors
        for name in outline_of(after).initial
        if name not in outline_of(before).initial
    ]
    report = replace(report, edited=tuple(edited), new_fields=tuple(dict.fromkeys(new_fields)))
    with suppress(Exception):  # the group's arguments may not fit a constructor, which is no obstacle to an upgrade
        if values := ignored_initial_values(instance.obj, old, new, founding):
            hook = generate_migration_hook(new.cls, [*values])
            hook = with_arguments(hook, initial_argument_sources(instance.obj, new, founding))
            report = replace(report, ignored_values=values, migration=hook)
    return report


def edited_code(old: type, new: type, successors: Collection[tuple[type, type]]) -> list[str]:
    """Name what differs between two classes, and between the two versions of each class of their stored objects."""
    modules = _own_sources(old) | _own_sources(new)
    is_subclass = any((base.__module__, base.__name__) == (old.__module__, old.__name__) for base in new.__mro__[1:])
    home = new.__module__ if is_subclass else old.__module__  # so that inherited parts have one name in both
    before = fingerprint_class(old, modules, _own_sources(old), [cls for cls, _ in successors], home=home).parts
    after = fingerprint_class(new, modules, _own_sources(new), [cls for _, cls in successors]).parts
    if not is_subclass and old.__name__ not in after:  # the class was renamed
        before = {_renamed(part, old, new): hashes for part, hashes in before.items()}
    parts = [part.removeprefix(f"{new.__name__}.") for part in edited_parts(before, after)]
    return sorted({re.sub(r"\.__\w+__$", "", part) for part in parts})  # a new field changes many generated methods


def _renamed(part: str, old: type, new: type) -> str:
    return re.sub(rf"^{re.escape(old.__name__)}\b", new.__name__, part)


def _own_sources(cls: type) -> Sources:
    return _without_built_in(shipped_sources(cls))


def _without_built_in(sources: Sources) -> Sources:
    return {name: source for name, source in sources.items() if not name.startswith("rayraft.")}


def source_diff(old: Sources, new: Sources) -> str:
    """Return a unified diff of the user's modules. Of a script, only the statements that are stored are compared."""
    lines: list[str] = []
    for name in sorted(_without_built_in(old | new)):
        before, after = (_lines_of(sources, name) for sources in (old, new))
        lines += difflib.unified_diff(before, after, f"{name} (stored)", f"{name} (new)", lineterm="")
    return "\n".join(lines)


def _lines_of(sources: Sources, module: str) -> list[str]:
    source = sources.get(module)
    if source is None:
        return []
    if source.text is None:
        return [f"# too large to store; its hash is {source.hash}"]
    return [line for line in source.text.splitlines() if not line.startswith(SCRIPT_INPUTS)]

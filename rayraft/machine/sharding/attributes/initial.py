"""Reconstruct the attributes of a shard that has been through every upgrade, but has never run a command."""

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from rayraft.machine.ambient.settings import only_checking
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.code.migration import migrate
from rayraft.machine.code.variables import VariableKey
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.recursion import dump_object, dumps
from rayraft.machine.pickling.unpickling import loads


class InitialValues:
    """A group stores only its first class and its current one, so these values are exact for up to one upgrade.

    After more, ``objects`` also has an instance of the current class. An attribute that matches neither counts as
    changed, even if only a migration has changed it.
    """

    def __init__(self, instance: Instance) -> None:
        constructor, loaded = instance.constructor, instance.loaded_class
        arguments = constructor.args, constructor.keywords

        def replay() -> Any:
            args, kwargs = copy.deepcopy(arguments)
            first = constructor.func(*args, **kwargs)
            return migrate(type(first), dump_object(first), loaded, lambda: None)[0] if instance.version else first

        def construct() -> Any:
            args, kwargs = loads(dumps(arguments), loaded.names)
            return loaded.cls(*args, **kwargs)

        changed_in_class = class_values(instance)
        with only_checking(), scratch_work(instance):
            replayed = _build(replay)
            is_exact = replayed is not None and instance.version <= 1
            self.global_digests = global_digests(instance)
            current = None if is_exact else _build(construct)
            in_class = {name: copy.copy(getattr(instance.cls, name)) for name in changed_in_class}
        self.objects = [each for each in (replayed, current) if each is not None]
        self.candidates = [in_class | attributes_of(each) for each in self.objects]
        self.values = in_class | attributes_of(replayed) | attributes_of(current)


def class_values(instance: Instance) -> dict[str, Any]:
    """Return the class attributes that have changed."""
    return {name: value for (_, name), value in instance.class_state.changed_attributes().items()}


def global_digests(instance: Instance) -> dict[VariableKey, bytes]:
    """Hash the globals that the constructor or commands have changed. A cache may be saved although it is pure."""
    state = instance.global_state
    caches = {key: each.holder for key, each in state.saved_by_key().items() if each.is_cache}
    skipped = {key for key, watch in caches.items() if watch.has_changed_inputs()}
    return {key: content_digest(value) for key, value in state.changed_values().items() if key not in skipped}


@contextmanager
def scratch_work(instance: Instance) -> Iterator[None]:
    """Run the class's code on throwaway objects, and undo its effects on class attributes, globals and generators."""
    generators = instance.services.generators
    states = generators.saved()
    attributes = instance.class_state.changed_attributes()
    instance.class_state.restore_attributes({})
    try:
        with APPLY_CONTEXT.during_init(), current_rows(None), instance.global_state.with_first_values():
            yield
    finally:
        instance.class_state.restore_attributes(attributes)
        generators.restore(states)


def _build(build: Callable[[], Any]) -> Any:
    with suppress(Exception):
        return build()
    return None

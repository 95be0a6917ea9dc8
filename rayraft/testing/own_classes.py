"""Present the test's own classes as a node would have loaded them, so that an upgrade can tell two versions apart."""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from importlib import import_module
from types import ModuleType
from typing import Any, BinaryIO

from rayraft.machine.code.classes import LoadedClass, local_classes, sources_to_store
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.code.modules import Overlay, Sources, is_trusted
from rayraft.machine.code.variables import variables_of
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.bytecode import stored_programs
from rayraft.machine.pickling.unpickling import ShippedClasses
from rayraft.testing.links import Links


class OwnModules(Overlay):
    """The test's modules with the names that they have now, even if it reloads or replaces them later."""

    runs_stored_source = False

    def __init__(self, sources: Sources) -> None:
        super().__init__({name: source for name, source in sources.items() if not name.startswith("rayraft.")})
        self._modules = {name: _copy_of(module) for name, module in self._imported_modules().items()}

    def is_outdated(self) -> bool:
        """Return whether the test has since executed one of the modules again."""
        imported = self._imported_modules().items()
        return any(module.__spec__ is not (self._get_module(name) or module).__spec__ for name, module in imported)

    def import_module(self, name: str) -> ModuleType:
        """A module that is first imported later is the test's own too."""
        return self._get_module(name) or sys.modules.get(name) or import_module(name)


class SandboxMachine(ObjectMachine):
    """Switches to the modules of the new class in the middle of an upgrade, as a node does."""

    on_query: Callable[[bytes], object] | None = None  # gets each packet of queries that has been answered

    def query_results(self, packet: bytes, *args: Any, **kwargs: Any) -> list[Any]:
        results = super().query_results(packet, *args, **kwargs)
        if self.on_query is not None:
            self.on_query(packet)
        return results

    def save(self, stream: BinaryIO) -> None:
        links = self.instance.global_state
        with links.saving() if isinstance(links, Links) else nullcontext():
            super().save(stream)

    def _bind_class(self) -> None:
        super()._bind_class()
        if not self.instance.is_built_in:
            self.instance.global_state = Links(self.instance)
            variables = [*self.instance.class_state.variables(), *variables_of(self.cls, None).values()]
            self.instance.unsaved_items.watch_databases(self.cls, None, variables)
        overlay = self.instance.loaded_class.names.overlay
        if overlay is not None and isinstance(Overlay.current, OwnModules):
            overlay.install()


def _copy_of(module: ModuleType) -> ModuleType:
    copy = ModuleType(module.__name__)
    vars(copy).update(vars(module))
    return copy


def own_class(
    cls: type, args: Sequence[Any] = (), kwargs: Mapping[str, Any] = {}, successors: Mapping[ModuleAndName, type] = {}
) -> LoadedClass:
    """Return ``cls`` with its classes and modules. Unpickling it instead would overwrite their methods."""
    by_value = local_classes(cls, args, kwargs)
    if is_trusted(cls):
        return LoadedClass(cls, by_value)
    stored_programs[cls] = sources = sources_to_store(cls, args, kwargs)
    return LoadedClass(cls, ShippedClasses(by_value, OwnModules(sources), successors))

"""Imports the stored modules of a run.

A worker serves one version, and installs it as a `RunOverlay`. An application or a sandbox with another version gets
`PrivateModules`, because its other threads need its own modules.
"""

import builtins
import importlib
import sys
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from importlib.util import decode_source, module_from_spec, resolve_name
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any

from rayraft.machine.code.modules import Overlay, StoredSourceLoader, unpack_sources
from rayraft.util.locks import new_rlock


class _RunLoader(StoredSourceLoader):
    def get_code(self, fullname: str) -> CodeType:
        """Name the version unless the file has it, because tracebacks look up and cache lines by the file's name."""
        text = self.get_source(fullname)
        file = f"{self.path} (version {zlib.crc32(text.encode()):08x})"
        with suppress(OSError, SyntaxError, UnicodeDecodeError):
            if decode_source(self.get_data(self.path)) == text:
                file = self.path
        return compile(text, file, "exec", dont_inherit=True)


class RunOverlay(Overlay):
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = super().find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, StoredSourceLoader):
            spec.loader = _RunLoader(name, spec.loader.path, spec.loader.source)
        return spec


class PrivateModules:
    """Modules that are built from stored source, and import each other instead of those in `sys.modules`."""

    def __init__(self, digest: str, sources: bytes) -> None:
        self.digest, self.sources = digest, sources
        self._finder = RunOverlay(unpack_sources(sources))
        self._modules: dict[str, ModuleType] = {}
        self._builtins = vars(builtins) | {"__import__": self._import}
        self._lock = new_rlock()

    def __contains__(self, name: object) -> bool:
        return name in self._finder.sources

    def import_module(self, name: str) -> ModuleType:
        if name not in self:
            return importlib.import_module(name)
        above, _, own = name.rpartition(".")
        with self._lock:
            package = self.import_module(above) if above else None
            if name not in self._modules:
                self._build(name, package)
                if above in self:
                    setattr(package, own, self._modules[name])
            return self._modules[name]

    def resolve(self, name: str) -> Any:
        """Return the object called ``module:qualname``, like `pkgutil.resolve_name`."""
        module, _, qualname = name.partition(":")
        return attrgetter(qualname)(self.import_module(module))

    def find(self, module: str, qualname: str) -> Any:
        """Return what a name refers to in one of these modules, or None."""
        try:
            return self.resolve(f"{module}:{qualname}") if module in self else None
        except AttributeError:
            return None

    def _build(self, name: str, package: ModuleType | None) -> None:
        spec = self._finder.find_spec(name, getattr(package, "__path__", None))
        assert spec is not None
        module = self._modules[name] = module_from_spec(spec)
        vars(module)["__builtins__"] = self._builtins
        sys.modules.setdefault(name, module)  # dataclasses and enums look up the module that is defining them
        try:
            if spec.loader is not None:
                spec.loader.exec_module(module)
        except BaseException:
            del self._modules[name]
            raise
        finally:
            if sys.modules.get(name) is module:
                del sys.modules[name]

    def _import(
        self,
        name: str,
        globals: Mapping[str, Any] | None = None,
        locals: Mapping[str, Any] | None = None,
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        """Execute an ``import`` statement of one of these modules."""
        full = resolve_name("." * level + name, (globals or {}).get("__package__"))
        if full not in self:
            return builtins.__import__(name, globals, locals, fromlist, level)
        module = self.import_module(full)
        for each in fromlist or ():
            if f"{full}.{each}" in self and not hasattr(module, each):
                setattr(module, each, self.import_module(f"{full}.{each}"))
        return module if fromlist else self.import_module(full.partition(".")[0])

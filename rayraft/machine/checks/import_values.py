"""Hash the values that a class's modules computed when they were imported, such as from a file or the environment.

The group stores only the source of those modules, so each process computes the values again.
"""

import inspect
import sys
from pathlib import PurePath
from typing import Any

from rayraft.machine.code.variables import CODE_TYPES, UNBOUND
from rayraft.machine.code.varying_values import varies_without_edits
from rayraft.machine.instance import Instance

NAME_PREFIX = "the import-time value of "
_HASH_BYTES = 6


def import_values(instance: Instance) -> dict[str, str]:
    """Return a hash of the first value of each variable that commands can reach, under a name that no package has."""
    if instance.loaded_class.names.overlay is None:  # the modules are those of a test, which may have changed them
        return {}
    digests: dict[str, bytes] = {}
    for (owner, name), digest in instance.class_state.original_digests().items():
        if _is_input(inspect.getattr_static(instance.cls, name, UNBOUND)):
            digests[f"{owner}.{name}"] = digest
    for (scope, name), first in instance.global_state.first_values.items():
        if first.digest is not None and not first.variable.is_hidden and _is_input(first.value):
            digests[f"{scope.removeprefix('global ')}.{name}".lstrip(".")] = first.digest
    return {
        f"{NAME_PREFIX}{name} in class version {instance.version}": digest[:_HASH_BYTES].hex()
        for name, digest in digests.items()
    }


def _is_input(value: Any) -> bool:
    if isinstance(value, str | PurePath):  # Ray unpacks the same code into another directory in each cluster
        return not any(len(root) > 1 and str(value).startswith(root) for root in sys.path)
    return not (value is UNBOUND or isinstance(value, CODE_TYPES) or varies_without_edits(value))

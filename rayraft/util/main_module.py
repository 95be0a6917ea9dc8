"""Give a script's classes and functions the same module name in a `multiprocessing` worker as in its parent.

With ``spawn`` and ``forkserver``, a worker imports the script as ``__mp_main__``, so that its guarded code does not
run. That name would end up in pickles, digests and keys, where other processes have ``__main__``. So the worker
renames the script's definitions.
"""

import gc
import sys
from contextlib import suppress
from types import FunctionType
from typing import Any

_MAIN = "__main__"
_MAIN_IN_WORKER = "__mp_main__"


def rename_script() -> None:
    """Rename the script if this is a worker that has not done so yet. Call it before the script's names are used."""
    script = sys.modules.get(_MAIN_IN_WORKER)
    if script is None or script.__name__ != _MAIN_IN_WORKER:
        return
    from multiprocessing import current_process

    if not hasattr(current_process(), "_inheriting"):
        _rename(script.__name__, ["__module__", "__name__"])  # later definitions get their module from ``__name__``
        return
    # The script's top-level code is using a handle. Its ``__name__`` must still keep the guarded code from running.
    sys.modules[_MAIN] = script
    definitions = [each for each in vars(script).values() if issubclass(type(each), (type, FunctionType))]
    if any(each.__module__ == _MAIN_IN_WORKER for each in definitions):
        _rename(script.__name__, ["__module__"])


def _rename(name: str, attributes: list[str]) -> None:
    """Replace the string object ``name`` wherever it is the value of one of these attributes."""
    holders = _referrers(name)
    for holder in holders:
        # This includes the dicts of classes. An assignment to a class would delete its ``__firstlineno__``.
        if type(holder) is dict:
            holder.update({key: _MAIN for key in attributes if holder.get(key) is name})
    sys._clear_internal_caches()  # of the classes' attributes
    for holder in holders:  # functions, and objects such as a TypeVar
        with suppress(AttributeError, TypeError):
            if object.__getattribute__(holder, "__module__") is name:
                object.__setattr__(holder, "__module__", _MAIN)


def _referrers(target: object) -> list[Any]:
    if not gc.get_freeze_count():
        return gc.get_referrers(target)
    gc.unfreeze()  # `gc.freeze` hides objects from the search
    referrers = gc.get_referrers(target)
    gc.freeze()
    return referrers

"""Open a snapshot that its own classes cannot unpickle, with the corrected classes that the caller has passed.

The log after the snapshot must replay with the stored code, so the objects keep their stored classes. Each one only
borrows the corrected class while its ``__setstate__`` or its constructor runs. An ordinary upgrade follows the replay.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FunctionType
from typing import Any

from rayraft.machine.code.classes import LoadedClass, load_initial_class, not_loadable_error
from rayraft.machine.code.former_names import class_key
from rayraft.machine.code.modules import restoring_overlay
from rayraft.machine.code.successors import shipped_classes
from rayraft.machine.pickling.state import set_plain_state

_LOADING_HOOKS = "__setstate__", "__init__"  # a ``__reduce__`` method makes pickle call the constructor


@contextmanager
def corrected_loading(stored: LoadedClass, given: bytes) -> Iterator[None]:
    """Let the ``stored`` classes load their objects as those in ``given``, a pickled (class, args, kwargs), would.

    Raise ClassNotLoadable if ``given`` cannot be loaded.
    """
    corrections = _corrections(stored, given)
    # Look up all hooks first, because a class may inherit one that is about to be replaced.
    hooks = [(cls, name, getattr(cls, name, None)) for cls in corrections for name in _LOADING_HOOKS]
    with ExitStack() as undo:
        for cls, name, hook in hooks:
            is_new = hook is None and hasattr(corrections[cls], name)
            if not (is_new or isinstance(hook, FunctionType)):
                continue
            if name in vars(cls):
                undo.callback(setattr, cls, name, vars(cls)[name])
            else:
                undo.callback(delattr, cls, name)
            setattr(cls, name, _borrowing_hook(name, hook, corrections))
        yield


def _corrections(stored: LoadedClass, given: bytes) -> dict[type, type]:
    """Return the corrected class for each stored one that has any."""
    try:
        with restoring_overlay():
            cls, _, _, names = load_initial_class(given)
    except Exception as error:
        raise not_loadable_error("the class that was passed to start cannot be loaded", error) from error
    by_name = {class_key(each): each for each in shipped_classes(names)}
    pairs = {each: by_name.get(class_key(each), each) for each in shipped_classes(stored.names)}
    pairs[stored.cls] = cls
    return {old: new for old, new in pairs.items() if old is not new}


def _borrowing_hook(name: str, own_hook: Any, corrections: dict[type, type]) -> Callable[..., None]:
    def hook(obj: Any, /, *args: Any, **kwargs: Any) -> None:
        cls = type(obj)
        if cls not in corrections:  # it is a subclass without a correction, or a corrected one that has called its base
            _call_hook(own_hook, obj, args, kwargs)
            return
        object.__setattr__(obj, "__class__", corrections[cls])
        try:
            _call_hook(getattr(corrections[cls], name, None), obj, args, kwargs)
        finally:
            object.__setattr__(obj, "__class__", cls)

    return hook


def _call_hook(hook: Any, obj: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Only ``__setstate__`` can be missing, in which case the state consists of attributes."""
    if hook is None:
        set_plain_state(obj, *args)
    else:
        hook(obj, *args, **kwargs)

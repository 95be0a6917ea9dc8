"""Recognize the values that differ between two calls or runs of unedited code, so that they do not count as edits."""

import inspect
from collections.abc import Iterator, Mapping
from typing import Any

from rayraft.machine.code.functions import CONSTRUCTORS, assigned_attributes, mentioned_names, underlying_functions
from rayraft.machine.code.modules import PACKAGES_OF_HANDLES
from rayraft.machine.pickling.random_generators import is_random_generator


def varies_without_edits(value: Any) -> bool:
    """Return whether each use or each cluster changes a value, or the object whose method it is."""
    owner = getattr(value, "__self__", value) if inspect.isroutine(value) else value
    is_handle = str(type(owner).__module__).partition(".")[0] in PACKAGES_OF_HANDLES
    return is_handle or issubclass(type(owner), Iterator) or is_random_generator(owner)


def instance_counters(attributes: Mapping[str, Any]) -> set[str]:
    """Return the class attributes that a constructor assigns, as in ``Order.count += 1``, and no other method uses."""
    counters: set[str] = set()
    for name in CONSTRUCTORS & attributes.keys():
        for function in underlying_functions(attributes[name]):
            counters |= assigned_attributes(function.__code__)
    counters = {name for name in counters & attributes.keys() if type(attributes[name]) is int}
    for name in attributes.keys() - CONSTRUCTORS if counters else ():
        for function in underlying_functions(attributes[name]):
            counters -= mentioned_names(function.__code__)
    return counters

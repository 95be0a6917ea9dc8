"""The standard library's random sources for commands. Replays depend on what each one draws, and in which order.

`secrets`, `uuid.uuid4`, `random.SystemRandom` and NumPy's unseeded generators all read `os.urandom`. The global
generators of NumPy and PyTorch are in `rayraft.machine.pickling.global_generators`.
"""

import os
import random
import sys
import uuid
from contextlib import ExitStack
from functools import partial
from typing import Any

from rayraft.machine.ambient.callers import is_in_current_command, is_users_reading
from rayraft.machine.ambient.clocks import wall_ns
from rayraft.machine.ambient.entry_clock import NS_PER_MS
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.global_generators import GlobalGenerators
from rayraft.machine.wire.requests import SYSTEM_CALL_RULES
from rayraft.util.redirect import Function, builtins_of, redirect_builtin, redirect_python_function

_SEED_BITS = 256
_GREGORIAN_EPOCH_OFFSET = 0x01B21DD213814000  # from 1582 to 1970, in the 100 ns units of a UUID's time
_MULTICAST_BIT = 1 << 40  # marks the node of a UUID as random (RFC 9562)
_UUID_VARIANT = 0b10
_SHARED: Any = vars(random)["_inst"]  # the functions of `random` are its methods
_UUID = dict(vars(uuid))  # a user's test may have patched the module by the time that it starts an object


def redirect_random_sources(undo: ExitStack) -> None:
    system = sys.modules[os.name]  # the built-in module behind `os`
    redirect_builtin(system, "urandom", partial(_in_commands, _urandom), undo)
    redirect_builtin(system, "getrandom", partial(_in_commands, _getrandom), undo)  # only Linux has it
    shared_methods = {method.__name__: method for method in builtins_of(_SHARED)}
    for name in ("random", "getrandbits"):
        redirect_builtin(_SHARED, name, partial(_in_commands, partial(_draw_from_shared, name)), undo)
        setattr(_SHARED, name, shared_methods[name])  # its other methods, such as `randint`, draw with these two
        undo.callback(delattr, _SHARED, name)
    for function, replacement in (
        (type(_SHARED).seed, _seed),
        (type(_SHARED).getstate, _call_method),
        (type(_SHARED).setstate, _setstate),
        (type(_SHARED).gauss, _call_method),  # it keeps a value for its next call
        (_UUID["uuid1"], _uuid1),
        (_UUID["uuid6"], _uuid6),
        (_UUID["uuid7"], _uuid7),
    ):
        redirect_python_function(function, partial(_in_commands, replacement), undo)


def _in_commands(replacement: Function, original: Function) -> Function:
    """Return a function that calls ``replacement(original, ...)`` in commands, and else ``original``."""

    def choose(*args: Any, **kwargs: Any) -> Any:
        if is_in_current_command() and is_users_reading(sys._getframe(1)):
            return replacement(original, *args, **kwargs)
        return original(*args, **kwargs)

    return choose


def _urandom(original: Function, size: int, /) -> bytes:
    checked_size = len(original(size))  # raises the usual errors
    return APPLY_CONTEXT.draw_bytes(checked_size)


def _getrandom(original: Function, size: int, flags: int = 0) -> bytes:
    real: bytes = original(size, flags)
    return real if APPLY_CONTEXT.entry_predates(SYSTEM_CALL_RULES) else APPLY_CONTEXT.draw_bytes(size)


def _draw_bits(count: int) -> int:
    """Return a number of ``count`` bits, which is at most `_SEED_BITS`."""
    number = int.from_bytes(APPLY_CONTEXT.draw_bytes(_SEED_BITS // 8), "big")
    return number >> (_SEED_BITS - count)


# --- random -----------------------------------------------------------------------------------------------------------


def _generators() -> GlobalGenerators:
    assert APPLY_CONTEXT.entry_services is not None
    return APPLY_CONTEXT.entry_services.generators


def _draw_from_shared(name: str, original: Function, *args: Any) -> Any:
    return getattr(_generators().random_of_entry(), name)(*args)


def _call_method(original: Function, generator: random.Random, /, *args: Any, **kwargs: Any) -> Any:
    if generator is _SHARED:
        generator = _generators().random_of_entry()
    return original(generator, *args, **kwargs)


def _seed(original: Function, generator: random.Random, /, a: Any = None, version: int = 2) -> None:
    _call_method(original, generator, _draw_bits(_SEED_BITS) if a is None else a, version)
    if generator is _SHARED:
        _generators().keep_random(a is not None)


def _setstate(original: Function, generator: random.Random, /, state: Any) -> None:
    _call_method(original, generator, state)
    if generator is _SHARED:
        _generators().keep_random(True)


# --- UUIDs with a time ------------------------------------------------------------------------------------------------
# The originals use the machine's address, and counters that belong to the process.


def _uuid1(original: Function, node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
    timestamp = wall_ns() // 100 + _GREGORIAN_EPOCH_OFFSET
    if node is None:
        node = _draw_bits(48) | _MULTICAST_BIT
    if clock_seq is None:
        clock_seq = _draw_bits(14)
    time_fields = (timestamp & 0xFFFFFFFF, (timestamp >> 32) & 0xFFFF, (timestamp >> 48) & 0x0FFF)
    return uuid.UUID(fields=(*time_fields, (clock_seq >> 8) & 0x3F, clock_seq & 0xFF, node), version=1)


def _uuid6(original: Function, node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
    first = _uuid1(original, node, clock_seq)
    return _sortable_uuid(6, first.time >> 12, first.time & 0xFFF, first.clock_seq << 48 | first.node)


def _uuid7(original: Function) -> uuid.UUID:
    milliseconds, nanoseconds = divmod(wall_ns(), NS_PER_MS)
    fraction = (nanoseconds << 12) // NS_PER_MS
    return _sortable_uuid(7, milliseconds, fraction, _draw_bits(62))


def _sortable_uuid(version: int, high_48_bits: int, middle_12_bits: int, low_62_bits: int) -> uuid.UUID:
    return uuid.UUID(int=high_48_bits << 80 | version << 76 | middle_12_bits << 64 | _UUID_VARIANT << 62 | low_62_bits)

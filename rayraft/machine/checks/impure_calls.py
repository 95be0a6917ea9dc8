"""Classify impure functions: those that read the clock, generate random values or access the environment."""

from __future__ import annotations

import datetime
import random
import sys
from types import ModuleType
from typing import Any, NamedTuple


class Diagnosis(NamedTuple):
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.remedy}"


CLOCK_DIAGNOSIS = Diagnosis(
    "reads the clock, which differs between nodes",
    "use rayraft.wall_time() or rayraft.now(), or pass the time as an argument",
)
RANDOMNESS_DIAGNOSIS = Diagnosis(
    "returns a different value on every node",
    "use rayraft.uuid4() for an ID or a seed, or call it in the client, and pass the value as an argument",
)
EXTERNAL_STATE_DIAGNOSIS = Diagnosis(
    "reads external state, which may differ between nodes",
    "read it in the client, and pass the result as an argument",
)
MEMORY_ADDRESS_DIAGNOSIS = Diagnosis(
    "returns a memory address, which differs between nodes", "identify objects by a name or number"
)
STRING_HASH_DIAGNOSIS = Diagnosis(
    "differs between nodes for strings and values that contain them", "use hashlib or zlib.crc32"
)
SET_ORDER_DIAGNOSIS = Diagnosis("iterates over a set of strings, whose order differs between nodes", "use sorted(...)")
# ``__init__`` runs before log time starts, and gets its arguments from `rayraft.start`.

_IMPURE_MODULES = {  # every function in these modules is impure
    "glob": EXTERNAL_STATE_DIAGNOSIS,
    "httpx": EXTERNAL_STATE_DIAGNOSIS,
    "platform": EXTERNAL_STATE_DIAGNOSIS,
    "requests": EXTERNAL_STATE_DIAGNOSIS,
    "secrets": RANDOMNESS_DIAGNOSIS,
    "socket": EXTERNAL_STATE_DIAGNOSIS,
    "subprocess": EXTERNAL_STATE_DIAGNOSIS,
    "tempfile": EXTERNAL_STATE_DIAGNOSIS,
    "urllib.request": EXTERNAL_STATE_DIAGNOSIS,
}
_IMPURE_NAMES = {
    "time": (
        CLOCK_DIAGNOSIS,
        "time time_ns monotonic monotonic_ns perf_counter perf_counter_ns process_time process_time_ns",
    ),
    "uuid": (RANDOMNESS_DIAGNOSIS, "uuid1 uuid4 uuid6 uuid7 uuid8"),
    "os": (
        EXTERNAL_STATE_DIAGNOSIS,
        "cpu_count getcwd getenv getloadavg getlogin getpid getppid listdir lstat scandir stat times uname walk",
    ),
    "os.path": (
        EXTERNAL_STATE_DIAGNOSIS,
        "exists getatime getctime getmtime getsize isdir isfile islink lexists realpath",
    ),
    "builtins": (MEMORY_ADDRESS_DIAGNOSIS, "id"),
}
_IMPURE_FUNCTIONS = {
    f"{module}.{name}": why for module, (why, names) in _IMPURE_NAMES.items() for name in names.split()
}
_IMPURE_FUNCTIONS |= {
    "os.urandom": RANDOMNESS_DIAGNOSIS,
    "os.getrandom": RANDOMNESS_DIAGNOSIS,
    "builtins.hash": STRING_HASH_DIAGNOSIS,
}
_FUNCTIONS_DEFAULTING_TO_NOW = {
    "time.asctime": 0,
    "time.ctime": 0,
    "time.gmtime": 0,
    "time.localtime": 0,
    "time.strftime": 1,
}
_MODULE_ALIASES = {
    "_socket": "socket",
    "posix": "os",
    "nt": "os",
    "posixpath": "os.path",
    "ntpath": "os.path",
    "genericpath": "os.path",
}
_PURE_FUNCTIONS_IN_IMPURE_MODULES = {"secrets.compare_digest"}
# Deterministic in NumPy if given an argument.
_SEEDABLE_RANDOM_FUNCTIONS = {"Generator", "RandomState", "SeedSequence", "default_rng", "seed"}


def is_sleep(function: Any) -> bool:
    name = f"{getattr(function, '__module__', '')}.{getattr(function, '__name__', '')}"
    return name in ("time.sleep", "asyncio.tasks.sleep")


def global_generator_of(function: Any) -> str:
    """Return the module whose global random generator a function uses or seeds, or "" if there is none."""
    numpy_random = sys.modules.get("numpy.random")
    if numpy_random is not None and function is numpy_random.seed:  # the only one that is not a bound method
        return numpy_random.__name__
    owner = getattr(function, "__self__", None)
    for module in filter(None, (random, numpy_random)):
        if owner is module.random.__self__:
            return module.__name__
    return ""


def diagnose_call(function: Any, arguments: int) -> Diagnosis | None:
    """Return why a call with this number of arguments may differ between nodes, or None if it is pure."""
    owner = getattr(function, "__self__", None)
    name = getattr(function, "__name__", "")
    if isinstance(owner, type) and issubclass(owner, datetime.date):
        return CLOCK_DIAGNOSIS if name in ("now", "utcnow", "today") else None
    if isinstance(owner, random.Random):
        return RANDOMNESS_DIAGNOSIS if name != "seed" or not arguments else None
    if function is random.SystemRandom or (function is random.Random and not arguments):
        return RANDOMNESS_DIAGNOSIS
    module = owner.__name__ if isinstance(owner, ModuleType) else getattr(function, "__module__", None) or ""
    if module.startswith("numpy.random") or type(owner).__module__.startswith("numpy.random"):
        return RANDOMNESS_DIAGNOSIS if name not in _SEEDABLE_RANDOM_FUNCTIONS or not arguments else None
    module = _MODULE_ALIASES.get(module, module)
    full = f"{module}.{name}"
    if full in _FUNCTIONS_DEFAULTING_TO_NOW:
        return CLOCK_DIAGNOSIS if arguments <= _FUNCTIONS_DEFAULTING_TO_NOW[full] else None
    # Constructing a `platform.uname_result` is pure.
    if isinstance(function, type) or full in _PURE_FUNCTIONS_IN_IMPURE_MODULES:
        return None
    return _IMPURE_FUNCTIONS.get(full) or _IMPURE_MODULES.get(module)

"""Classify impure functions: those that read the clock, generate random values or access the environment."""

from __future__ import annotations

import datetime
import random
from types import ModuleType
from typing import Any, NamedTuple


class Diagnosis(NamedTuple):
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.remedy}"


CLOCK = Diagnosis("reads the clock, which differs between nodes", "use rayraft.now(), or pass the time as an argument")
RANDOMNESS = Diagnosis(
    "returns a different value on every node", "call it in the client, and pass the value as an argument"
)
EXTERNAL_STATE = Diagnosis(
    "reads external state, which may differ between nodes",
    "read it in the client, and pass the result as an argument",
)
ADDRESS = Diagnosis("returns a memory address, which differs between nodes", "identify objects by a name or number")
HASH = Diagnosis("differs between nodes for strings and values that contain them", "use hashlib or zlib.crc32")
SET_ORDER = Diagnosis("iterates over a set of strings, whose order differs between nodes", "use sorted(...)")
# ``__init__`` runs before log time starts, and gets its arguments from `rayraft.start`.
INIT_REMEDY = "pass the value with rayraft.start(..., args=(...,))"

_IMPURE_MODULES = {  # every function in these modules is impure
    "glob": EXTERNAL_STATE,
    "httpx": EXTERNAL_STATE,
    "platform": EXTERNAL_STATE,
    "requests": EXTERNAL_STATE,
    "secrets": RANDOMNESS,
    "socket": EXTERNAL_STATE,
    "subprocess": EXTERNAL_STATE,
    "tempfile": EXTERNAL_STATE,
    "urllib.request": EXTERNAL_STATE,
}
_IMPURE_NAMES = {
    "time": (CLOCK, "time time_ns monotonic monotonic_ns perf_counter perf_counter_ns process_time process_time_ns"),
    "uuid": (RANDOMNESS, "uuid1 uuid4 uuid6 uuid7 uuid8"),
    "os": (
        EXTERNAL_STATE,
        "cpu_count getcwd getenv getloadavg getlogin getpid getppid listdir lstat scandir stat times uname walk",
    ),
    "os.path": (EXTERNAL_STATE, "exists getatime getctime getmtime getsize isdir isfile islink lexists realpath"),
    "builtins": (ADDRESS, "id"),
}
_IMPURE_FUNCTIONS = {
    f"{module}.{name}": why for module, (why, names) in _IMPURE_NAMES.items() for name in names.split()
}
_IMPURE_FUNCTIONS |= {"os.urandom": RANDOMNESS, "os.getrandom": RANDOMNESS, "builtins.hash": HASH}
_DEFAULTS_TO_NOW = {"time.asctime": 0, "time.ctime": 0, "time.gmtime": 0, "time.localtime": 0, "time.strftime": 1}
_ALIASES = {
    "_socket": "socket",
    "posix": "os",
    "nt": "os",
    "posixpath": "os.path",
    "ntpath": "os.path",
    "genericpath": "os.path",
}
_HARMLESS = {"secrets.compare_digest"}
# Deterministic in NumPy if given an argument.
_SEEDED = {"Generator", "RandomState", "SeedSequence", "default_rng", "seed"}


def diagnose_call(function: Any, arguments: int) -> Diagnosis | None:
    """Return why a call with this number of arguments may differ between nodes, or None if it is pure."""
    owner = getattr(function, "__self__", None)
    name = getattr(function, "__name__", "")
    if isinstance(owner, type) and issubclass(owner, datetime.date):
        return CLOCK if name in ("now", "utcnow", "today") else None
    if isinstance(owner, random.Random):
        return RANDOMNESS if name != "seed" or not arguments else None
    if function is random.SystemRandom or (function is random.Random and not arguments):
        return RANDOMNESS
    module = owner.__name__ if isinstance(owner, ModuleType) else getattr(function, "__module__", None) or ""
    if module.startswith("numpy.random") or type(owner).__module__.startswith("numpy.random"):
        return RANDOMNESS if name not in _SEEDED or not arguments else None
    module = _ALIASES.get(module, module)
    full = f"{module}.{name}"
    if full in _DEFAULTS_TO_NOW:
        return CLOCK if arguments <= _DEFAULTS_TO_NOW[full] else None
    if isinstance(function, type) or full in _HARMLESS:  # constructing a `platform.uname_result` is pure
        return None
    return _IMPURE_FUNCTIONS.get(full) or _IMPURE_MODULES.get(module)

"""Store the digests of rayraft's own classes and functions, under the names by which pickles refer to them.

A user's state, a row of a `DiskDict` and the arguments of a workflow step can hold any of them, and their digests are
stored in logs, so they must never change.
"""

import json
import lzma
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import FunctionType
from typing import Any

import rayraft
from rayraft.machine.hashing.digest import digest_of
from tests.releases.calls import HERE, commit

FILE = "digests.json"
PACKAGE = Path(rayraft.__file__).parent
SHORT_STRING = re.compile(rb"\x8c(.)(?=([\w.]+)\x94)", re.DOTALL)  # SHORT_BINUNICODE and MEMOIZE in a pickle


def stored_name(named: Any) -> str:
    return f"{named.__module__}:{named.__qualname__}"


def public() -> Iterator[Any]:
    return (getattr(rayraft, name) for name in rayraft.__all__)


def with_fixed_names() -> Iterator[Any]:
    """Yield what is decorated with `pickled_as`."""
    for path in sorted(PACKAGE.rglob("*.py")):
        parts = path.relative_to(PACKAGE.parent).with_suffix("").parts
        module = ".".join(parts).removesuffix(".__init__")
        for name in re.findall(r"^@pickled_as\(.*?^(?:class|def) (\w+)", path.read_text(), re.MULTILINE | re.DOTALL):
            yield getattr(import_module(module), name)


def in_samples() -> Iterator[Any]:
    """Yield each class or function whose module and name are both strings in the pickles of one sample."""
    for path in sorted(HERE.glob("*/*")):
        if path.suffix not in (".xz", ".txz", ".backup"):
            continue
        content = path.read_bytes() if path.suffix == ".backup" else lzma.decompress(path.read_bytes())
        strings = {text.decode() for length, text in SHORT_STRING.findall(content) if ord(length) == len(text)}
        for module in (each for each in strings if each.startswith("rayraft.")):
            for name in strings:
                named = getattr(import_module(module), name, None)
                if isinstance(named, (type, FunctionType)) and named.__module__ == module:
                    yield named


def digests() -> dict[str, dict[str, str]]:
    everything = [*public(), *with_fixed_names(), *in_samples()]
    errors = [each for each in public() if isinstance(each, type) and issubclass(each, Exception)]
    return {
        "names": {stored_name(each): digest_of(each).hex() for each in sorted(everything, key=stored_name)},
        "errors": {stored_name(each): digest_of(each("a message")).hex() for each in sorted(errors, key=stored_name)},
    }


if __name__ == "__main__":
    file = HERE / commit()[:7] / FILE
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(digests(), indent=1) + "\n")

"""Pickles that pass between real interpreters of different minor versions."""

import importlib
import os
import pickle
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import Unreadable
from rayraft.machine.pickling.portable import THIS_PYTHON, find_code, with_public_names, without_code
from rayraft.machine.sealed import Sealed

SAMPLES = """
import collections, dataclasses, datetime, decimal, enum, fractions, pathlib, uuid

class Color(enum.Enum):
    RED = 1

class Mode(enum.IntFlag):
    READ, WRITE = 1, 2

@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    color: Color
    due: datetime.date = dataclasses.field(default=datetime.date(2030, 1, 2))

    def is_red(self):
        return self.color is Color.RED

OWN = [Order(Color.RED), Mode.READ | Mode.WRITE, datetime.date(2030, 1, 3)]
STANDARD = [
    pathlib.Path("/data/a.txt"), pathlib.PureWindowsPath("C:/data"), "pathlib._local", fractions.Fraction(1, 3),
    decimal.Decimal("1.5"), uuid.UUID(int=7), datetime.datetime(2030, 1, 2, tzinfo=datetime.timezone.utc),
    collections.OrderedDict(a=1), collections.deque([1], 5), collections.Counter("aab"), range(3), {1j},
]
"""
PROGRAM = """
import pickle, sys, cloudpickle, portable_samples as samples

assert pickle.load(sys.stdin.buffer) == samples.OWN + samples.STANDARD
pickles = {"plain": cloudpickle.dumps(samples.OWN + samples.STANDARD), "lambda": cloudpickle.dumps(lambda: 1)}
cloudpickle.register_pickle_by_value(samples)
pickle.dump(pickles | {"by value": cloudpickle.dumps(samples.OWN)}, sys.stdout.buffer)
"""


def find_interpreter(minor: int) -> str:
    """Return the path of a working Python 3 of this minor version, from pyenv or the ``PATH``, or skip the test."""
    installed = [each for root in Path(sys.base_prefix).parents[:1] for each in root.glob(f"3.{minor}.*/bin/python")]
    for candidate in filter(None, [*installed, shutil.which(f"python3.{minor}")]):
        if subprocess.run([candidate, "-V"], capture_output=True, check=False).returncode == 0:
            return str(candidate)
    pytest.skip(f"Python 3.{minor} is not installed")


@pytest.fixture
def samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    (tmp_path / "portable_samples.py").write_text(SAMPLES)
    shutil.copytree(Path(cloudpickle.__file__).parent, tmp_path / "cloudpickle")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("portable_samples")
    del sys.modules["portable_samples"]


@pytest.mark.long
@pytest.mark.parametrize("minor", [minor for minor in range(10, 15) if (3, minor) != THIS_PYTHON])
def test_pickled_values_round_trip_through_another_python_version(minor: int, samples: Any, tmp_path: Path) -> None:
    values = samples.OWN + samples.STANDARD
    output = subprocess.check_output(
        [find_interpreter(minor), "-c", PROGRAM],
        input=with_public_names(cloudpickle.dumps(values)),
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
    )
    pickles = pickle.loads(output)
    assert pickle.loads(without_code(pickles["plain"])) == values
    assert find_code(pickles["by value"]) == "the class portable_samples.Order"
    assert pickle.loads(without_code(pickles["by value"])) == samples.OWN
    with pytest.raises(Unreadable, match=r"^the function __main__\.<lambda>$"):
        without_code(pickles["lambda"])


def test_pathlib_module_name_is_rewritten_in_nested_pickles_but_not_in_bytes() -> None:
    path = b"\x80\x05\x8c\x0epathlib._local\x94\x8c\tPosixPath\x94\x93\x94\x8c\x02/a\x94\x85\x94R\x94."  # from 3.13
    assert with_public_names(pickle.dumps([path])) == pickle.dumps([path])
    data = pickle.loads(with_public_names(pickle.dumps(Sealed(path)))).data
    assert b"_local" not in data
    assert pickle.loads(data) == Path("/a")

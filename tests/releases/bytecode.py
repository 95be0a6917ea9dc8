"""Skip the samples that only another version of Python can run. `make test-releases` runs them on that version."""

import sys
from collections.abc import Sequence

import pytest


def needs_python(version: Sequence[int]) -> pytest.MarkDecorator:
    major, minor = version
    reason = f"it holds bytecode of Python {major}.{minor}, which this one cannot run"
    return pytest.mark.skipif((major, minor) != sys.version_info[:2], reason=reason)


def require_python(version: Sequence[int]) -> None:
    mark = needs_python(version)
    if mark.args[0]:
        pytest.skip(mark.kwargs["reason"])

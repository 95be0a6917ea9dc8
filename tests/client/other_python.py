"""Helpers for a client whose cluster claims to run another Python version."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import cloudpickle

from rayraft.client.client import Client
from rayraft.client.handle import Handle
from rayraft.machine.pickling.portable import THIS_PYTHON
from tests.client.support import WAIT_TIMEOUT, access_to
from tests.coordination.support import Solo

OTHER = 3, 99
ENDPOINT_ATTRIBUTES = "nodes", "shutdown_error", "refresh", "submit", "query", "watch", "poll", "close"
BOTH_VERSIONS = rf"cluster runs Python 3\.99 and this process runs Python 3\.{THIS_PYTHON[1]}\b"


def gateway_to(python: tuple[int, int]) -> SimpleNamespace:
    return SimpleNamespace(python=python, outage=None)


def outside(group: Solo, python: tuple[int, int] = OTHER) -> Any:
    """Return a handle whose client sees a cluster with this version."""
    gateway = gateway_to(python)
    endpoints = SimpleNamespace(gateway=gateway, **{name: getattr(group, name) for name in ENDPOINT_ATTRIBUTES})
    return Handle(access_to(Client(endpoints)), group, WAIT_TIMEOUT)


@contextmanager
def no_code_is_built() -> Iterator[None]:
    """Fail if this thread unpickles a code object."""
    built = []

    def profile(frame: Any, event: str, argument: Any) -> None:
        if event == "call" and frame.f_code is cloudpickle.cloudpickle._make_function.__code__:
            built.append(frame.f_locals["code"])

    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert not built

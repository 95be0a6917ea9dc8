"""Each ported actor answers as its original does, after a leader kill and after a restart."""

import math
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray

import rayraft
from tests.applications.actors import callers
from tests.applications.actors.hosts import Concurrent, Ordered
from tests.applications.actors.originals import ORIGINALS
from tests.ray.support import signal_node
from tests.support import HANG_TIMEOUT


@pytest.fixture
def actors(ray_cluster: None) -> Iterator[list[Any]]:
    """Return a list whose actors are killed after the test."""
    actors: list[Any] = []
    yield actors
    for actor in actors:
        ray.kill(actor)


@pytest.mark.parametrize("host", [Ordered, Concurrent])
def test_ported_actors_equal_plain_actors(
    host: type, start_group: Callable[..., Any], actors: list[Any], subtests: pytest.Subtests
) -> None:
    originals = {cls: ORIGINALS[cls].remote() for cls in host.__bases__}
    actors += originals.values()
    handle = start_group(host, "ported")
    if host is Ordered:
        actors.append(rayraft.as_actor(handle, name="ported-actor", get_if_exists=True))
        assert rayraft.as_actor(handle, name="ported-actor", get_if_exists=True) == actors[-1]
        port = ray.get_actor("ported-actor")
    else:
        port = rayraft.connect("ported").options(timeout=math.inf)

    rounds = {}
    for cls, original in originals.items():
        caller = getattr(callers, re.sub(r"\B[A-Z]", r"_\g<0>", cls.__name__).lower())
        rounds[cls] = caller(port), caller(original)

    def compare(event: str) -> None:
        for cls, (ported, plain) in rounds.items():
            with subtests.test(f"{cls.__name__}: {event}"):
                assert next(ported) == next(plain)

    compare("start")

    signal_node(handle, handle.cluster.leader(HANG_TIMEOUT))
    compare("leader kill")
    assert len(set(handle.cluster.wait_until_equal(HANG_TIMEOUT).values())) == 1

    handle.cluster.shutdown(HANG_TIMEOUT)
    start_group(host, "ported")
    compare("restart")

"""All handles that were passed to a process share one client: who asks for it, and who waits. Without Ray."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rayraft.client.config import ClientConfig
from rayraft.client.process.shared_clients import ClientKey, shared_clients
from rayraft.errors import ClientClosed, NoQuorum, NoSuchGroup
from rayraft.ray import context as process
from rayraft.ray.client import sharing
from rayraft.util.per_process import current_process
from tests.client.support import Scripted

WAIT_TIMEOUT = 30.0
CONFIG = ClientConfig()


@pytest.fixture(autouse=True)
def asked(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Callable[[], Any]]]:
    """Return what Ray's head does, by group, when it is asked for the nodes."""
    answers: dict[str, Callable[[], Any]] = {"here": dict}

    def find_nodes(group: str) -> Any:
        return answers[group]()

    monkeypatch.setattr(shared_clients, "_values", {})
    monkeypatch.setattr(sharing, "find_nodes", find_nodes)
    monkeypatch.setattr(sharing, "require_ray", lambda: None)
    monkeypatch.setattr(sharing, "connect_to_ray_for_handle", lambda group: None)
    monkeypatch.setattr(sharing, "RayEndpoints", lambda group, nodes, binding: Scripted())
    yield answers
    for name in answers:
        sharing.close_shared_clients(name)


def test_threads_using_the_same_group_and_settings_share_one_client() -> None:
    with ThreadPoolExecutor(8) as threads:
        held = list(threads.map(lambda _: sharing._acquire_client("here", CONFIG, WAIT_TIMEOUT), range(32)))
    assert len({id(client) for client, _ in held}) == 1
    # Other settings take another client.
    assert sharing._acquire_client("here", ClientConfig(window=2), WAIT_TIMEOUT)[0] is not held[0][0], (
        "other settings, another client"
    )


def test_short_timeout_does_not_cut_off_the_first_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = []
    monkeypatch.setattr(sharing, "wait_for", lambda wait, seconds: limits.append(seconds) or wait(WAIT_TIMEOUT))
    monkeypatch.setattr(sharing, "MIN_CONNECT_SECONDS", 3600)
    assert sharing._acquire_client("here", CONFIG, 0.001)
    assert min(limits) > 1


def test_hung_lookup_times_out_and_does_not_block_other_groups(
    asked: dict[str, Callable[[], Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sharing, "MIN_CONNECT_SECONDS", 0)
    silent = threading.Event()
    asked["there"] = lambda: silent.wait(WAIT_TIMEOUT) and {}
    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(sharing._acquire_client, "there", CONFIG, 0.05)
        second = threads.submit(sharing._acquire_client, "there", CONFIG, 0.01)
        assert sharing._acquire_client("here", CONFIG, WAIT_TIMEOUT)
        for waiting in (first, second):
            with pytest.raises(NoQuorum, match=r"Ray head did not locate the nodes of .* within"):
                waiting.result(WAIT_TIMEOUT)
        silent.set()
    assert sharing._acquire_client("there", CONFIG, WAIT_TIMEOUT)


def test_failed_group_lookup_is_not_cached(asked: dict[str, Callable[[], Any]]) -> None:
    def nowhere() -> Any:
        raise NoSuchGroup("no group")

    asked["there"] = nowhere
    with pytest.raises(NoSuchGroup):
        sharing._acquire_client("there", CONFIG, WAIT_TIMEOUT)
    asked["there"] = dict
    assert sharing._acquire_client("there", CONFIG, WAIT_TIMEOUT)


def test_closed_client_in_the_shared_client_cache_is_replaced_with_a_new_one(
    asked: dict[str, Callable[[], Any]],
) -> None:
    asked["there"] = dict
    old, _ = sharing._acquire_client("here", CONFIG, WAIT_TIMEOUT)
    sharing._acquire_client("there", CONFIG, WAIT_TIMEOUT)
    sharing.close_shared_clients("there")
    old.close()
    new, _ = sharing._acquire_client("here", CONFIG, WAIT_TIMEOUT)
    assert new is not old
    assert not new.closed
    assert list(shared_clients()) == [ClientKey("here", "", CONFIG)]


@pytest.mark.parametrize(("forked", "initialized", "says"), [(True, True, "forked"), (False, False, "ray.init")])
def test_require_ray_raises_after_a_fork_or_without_ray_init(
    monkeypatch: pytest.MonkeyPatch, forked: bool, initialized: bool, says: str
) -> None:
    """Asking would wait for ever in a forked child, and start another Ray cluster where there is none."""
    monkeypatch.setattr(current_process(), "is_forked_from_ray", forked)
    monkeypatch.setattr(process.ray, "is_initialized", lambda: initialized)
    with pytest.raises(ClientClosed, match=says):
        process.require_ray()

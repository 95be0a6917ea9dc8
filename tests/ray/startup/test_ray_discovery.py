"""Which Ray cluster `connect` and `start` use, and what they say of it. Ray itself is replaced."""

import logging
import os
import socket
from typing import Any

import pytest

import rayraft
from rayraft.ray import session
from rayraft.ray.admin import cluster, notices
from rayraft.ray.sharding import cluster as sharded


class StandIn:
    """Replaces the module `ray` in a process that is not connected yet."""

    def __init__(self, runs: bool) -> None:
        self.runs = runs
        self.connected = False
        self.asked: list[Any] = []
        self.session = "session_2026-01-02_03-04-05_678901_23"
        self.machines = 1

    def is_initialized(self) -> bool:
        return self.connected

    def init(self, address: str | None = None, **_: Any) -> None:
        self.asked.append(address)
        if address == "auto" and not self.runs:
            raise ConnectionError("Could not find any running Ray instance")
        self.connected = True

    def nodes(self) -> list[dict[str, Any]]:
        there = {"Alive": True, "RayletSocketName": f"/tmp/ray/{self.session}/sockets/raylet"}
        return [there] * self.machines + [there | {"Alive": False}]


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> StandIn:
    stand_in = StandIn(runs=False)
    monkeypatch.setattr(session, "ray", stand_in)
    monkeypatch.setattr("rayraft.ray.embedding.ray", stand_in)
    monkeypatch.setattr(session, "check_not_forked", lambda: None)
    monkeypatch.setattr(cluster, "find_nodes", lambda name, running=None: {1: None})
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    return stand_in


@pytest.mark.parametrize("find", [rayraft.connect, cluster.shut_down])
def test_connect_and_shutdown_never_start_a_new_ray_cluster(
    ray: StandIn, find: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting one would take seconds, and no group could run in it."""
    monkeypatch.setattr(sharded, "list_groups", lambda: pytest.fail("Ray starts a cluster if it is asked"))
    with pytest.raises(rayraft.NoSuchGroup, match=r"not connected to a Ray cluster.*'bank'.*call ray\.init\(address="):
        find("bank")
    assert ray.asked == ["auto"]


def test_connect_rejects_ray_address_local(ray: StandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "local")
    with pytest.raises(rayraft.NoSuchGroup, match="RAY_ADDRESS=local"):
        rayraft.connect("bank")
    assert ray.asked == []


def test_connect_fails_fast_if_nothing_listens_at_ray_address(ray: StandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # and does not listen
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        monkeypatch.setenv("RAY_ADDRESS", address)
        with pytest.raises(rayraft.NoSuchGroup, match=f"nothing is listening at RAY_ADDRESS={address}"):
            rayraft.connect("kv")
    assert ray.asked == []


def test_running_ray_cluster_is_discovered_once(ray: StandIn) -> None:
    ray.runs = True
    assert cluster.find_cluster("bank").nodes == [1]
    assert cluster.find_cluster("bank").nodes == [1]
    assert ray.asked == ["auto"]


def test_ensure_ray_starts_ray_if_none_is_running(ray: StandIn) -> None:
    session.ensure_ray()
    assert ray.asked == [None]


@pytest.mark.parametrize(
    ("driver", "machines", "owns"), [(23, 1, True), (23, 2, False), (3, 1, False), (None, 1, False)]
)
def test_task_shares_only_the_local_ray_cluster_of_its_own_driver(
    ray: StandIn, monkeypatch: pytest.MonkeyPatch, driver: int | None, machines: int, owns: bool
) -> None:
    monkeypatch.setattr(session, "driver_pid", lambda: driver)
    ray.machines = machines
    assert session.job_owns_ray_cluster() is owns


def test_program_owns_only_a_single_machine_ray_cluster_that_it_started(ray: StandIn) -> None:
    assert not session.owns_ray_cluster()
    ray.session = f"session_2026-01-02_03-04-05_678901_{os.getpid()}"
    assert session.owns_ray_cluster()
    ray.machines = 2
    assert not session.owns_ray_cluster()


def test_notices_are_printed_to_stderr_only_if_logging_is_not_configured(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    notices.announce("all is well")
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(notices.log, "hasHandlers", lambda: False)
    notices.announce("all is well")
    assert capsys.readouterr().err == "rayraft: all is well\n"
    with caplog.at_level(logging.WARNING):
        for group in ("one", "two"):
            notices.warn_once("a subject of this test", f"{group} is in memory")
    assert caplog.messages == ["one is in memory"]

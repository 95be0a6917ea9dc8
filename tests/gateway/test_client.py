"""A handle that was made from a URL, against a sandbox."""

import asyncio
import gc
import os
import pickle
import random
import subprocess
import sys
import threading
import weakref
from pathlib import Path

import pytest

import rayraft
from rayraft.client.handle import is_same_group
from rayraft.gateway import connection, handles, protocol
from rayraft.testing import Sandbox
from tests.gateway.support import TOKEN, WAIT_TIMEOUT, SandboxDirectory, Served
from tests.soak import Seeds
from tests.support import until


@pytest.fixture
def fast_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "HEARTBEAT_SECONDS", 0.1)
    monkeypatch.setattr(connection, "MAX_BACKOFF", 0.1)
    monkeypatch.setattr("rayraft.gateway.handshake.HANDSHAKE_TIMEOUT_SECONDS", 2.0)


def run_client(served: Served, program: str) -> str:
    environment = os.environ | {"RAYRAFT_TOKEN": TOKEN, "RAYRAFT_CA_FILE": str(served.files.ca)}
    prelude = f"import sys, rayraft\nkv, coord = map(rayraft.connect, {[served.url(), served.url('coord')]})\n"
    return subprocess.check_output([sys.executable, "-c", prelude + program], env=environment, text=True)


def test_large_calls_keep_their_order(served: Served) -> None:
    kv, large = served.connect(), os.urandom(3 << 20)
    for call in [kv.put.remote("k", large), kv.put.remote("k", "last"), kv.put.remote("large", large)]:
        call.result(WAIT_TIMEOUT)
    assert (kv.get("k"), kv.get("large")) == ("last", large)
    [relay] = served.gateway._relays
    assert relay.link._reader.pieces.received_count
    assert relay.link._reader.delivered_pieces


def test_commands_queries_batches_and_traces_work_through_a_gateway(served: Served) -> None:
    kv, traces = served.connect(), list[rayraft.Trace]()
    kv.put("large", large := os.urandom(5 << 20))
    with kv.batch() as batch:
        batch.put("a", 1)
        batch.increment("a")
    assert batch.results == [None, 2]
    assert kv.options(trace=traces.append).increment("a") == 3
    assert len(traces) == 1
    assert kv.get("large") == served.kv.get("large") == large
    with pytest.raises(TypeError):
        kv.increment("large")


def test_async_calls_through_a_gateway_are_applied_in_order(served: Served) -> None:
    kv = served.connect()

    async def main() -> list[int]:
        return await asyncio.gather(*(kv.increment.remote("n") for _ in range(100)))

    assert asyncio.run(main()) == [*range(1, 101)]


@rayraft.step
def double(number: int) -> int:
    return 2 * number


def add_message(number: int) -> int:
    return double(number) + rayraft.receive()


def test_locks_queues_and_workflows_work_through_a_gateway(served: Served) -> None:
    coord = served.connect("coord")
    with rayraft.Lock(coord, "lock"):
        assert rayraft.Lock(served.coord, "lock").acquire(timeout=0) is None
    rayraft.Queue(served.coord, "jobs").put("job")
    with rayraft.Queue(coord, "jobs").take() as job:
        assert job.value == "job"
    run = rayraft.Flow(coord, "run", add_message, 4).start()
    run.send(1)
    assert run.result(WAIT_TIMEOUT) == 9


def test_workflow_runs_through_a_gateway_handle_that_uses_archive_durability(served: Served) -> None:
    plain = served.connect("coord")
    coord = plain.options(durability="archive")
    assert is_same_group(plain, coord)
    assert not is_same_group(coord, served.coord)
    run = rayraft.Flow(coord, "run", add_message, 4).start()
    run.send(1)
    assert run.result(WAIT_TIMEOUT) == 9


def test_the_client_imports_neither_ray_nor_rocksdb(served: Served) -> None:
    program = "kv.put('a', 1)\nwith rayraft.Lock(coord, 'lock'): print({'ray', 'rocksdict'} & {*sys.modules})"
    assert run_client(served, program) == "set()\n"


def test_exiting_client_finishes_its_pending_commands_and_releases_its_locks(served: Served) -> None:
    run_client(served, "held = rayraft.Lock(coord, 'lock').acquire()\nfor _ in range(5000): kv.increment.remote('n')")
    assert served.kv.get("n") == 5000
    assert rayraft.Lock(served.coord, "lock").acquire(timeout=0) is not None


@pytest.mark.long
def test_ray_shutdown_does_not_release_locks_held_through_a_gateway(served: Served) -> None:
    program = (
        "from rayraft.ray.client.exit_hooks import _wrap_to_drain_commands\n"
        "held = rayraft.Lock(coord, 'lock').acquire()\n"
        "_wrap_to_drain_commands(lambda: None)()\nprint(held.lost.is_set())"
    )
    assert run_client(served, program) == "False\n"


@pytest.mark.long
def test_commands_apply_once_while_connections_and_gateways_fail(served: Served, seeds: Seeds) -> None:
    kv = served.connect()
    for seed in seeds(3, soak=10):
        rng, key, results = random.Random(seed), f"seed {seed}", []
        for _ in range(8):
            results += [kv.increment.remote(key) for _ in range(rng.randrange(1, 200))]
            rng.choice(results[-10:]).result()
            results += [kv.increment.remote(key) for _ in range(rng.randrange(1, 200))]
            rng.choice([served.restart, served.proxy.reset])()
        assert [result.result() for result in results] == [*range(1, len(results) + 1)], key


@pytest.mark.long
def test_unresponsive_connection_is_replaced_and_the_command_applies_once(
    fast_heartbeats: None, served: Served
) -> None:
    kv = served.connect(config=rayraft.ClientConfig(attempt_timeout=3600))
    assert kv.increment("n") == 1
    served.proxy.drops_replies = True
    result = kv.increment.remote("n")
    until(lambda: served.kv.get("n") == 2 and served.proxy.connections > 1)
    served.proxy.drops_replies = False
    assert (result.result(), kv.get("n")) == (2, 2)


@pytest.mark.long
def test_timeout_error_during_a_gateway_outage_includes_the_gateway_address(served: Served) -> None:
    kv = served.connect()
    served.gateway.close()
    with pytest.raises(rayraft.CommandTimeout, match=f"the gateway at 127.0.0.1:{served.proxy.port}") as raised:
        kv.options(timeout=1).get("a")
    assert isinstance(raised.value.__cause__, rayraft.GatewayError)
    served.restart()
    assert kv.increment("n") == 1


def test_a_watch_misses_nothing_during_an_outage(served: Served) -> None:
    with rayraft.watch(served.connect(), "key") as changes:
        served.kv.put("key", 0)
        assert changes.next(WAIT_TIMEOUT).value == 0
        served.gateway.close()
        until(lambda: not changes._client.endpoints.connection.is_up)
        with pytest.raises(TimeoutError, match="the gateway at"):
            changes.next(0)
        for number in (1, 2):
            served.kv.put("key", number)
        served.restart()
        assert [changes.next(WAIT_TIMEOUT).value for _ in range(2)] == [1, 2]


def test_handle_refuses_a_different_group_that_reuses_the_name_of_its_group(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.client.client.MIN_RESTART_GRACE_SECONDS", 0.0)
    monkeypatch.setattr("rayraft.client.client.RESTART_GRACE_FRACTION", 0.0)
    kv = served.connect()
    with Sandbox() as other:
        stranger, served.directory.sandbox = other.start(rayraft.KeyValue, name="kv"), other
        served.restart()
        with pytest.raises(rayraft.CommandTimeout) as raised:
            kv.put("a", 1)
        assert isinstance(raised.value.__cause__, rayraft.WrongGroup)
        assert stranger.get("a") is None
        served.gateway.close()


def test_handles_share_one_connection_until_the_last_handle_closes(
    fast_heartbeats: None, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.gateway.keepalive.has_process_name", lambda: False)
    handles = [rayraft.connect(served.url(name), token=TOKEN, ca_file=served.files.ca) for name in ("kv", "coord")]
    references = {weakref.ref(handle._access.client(1)[0].endpoints.connection) for handle in handles}
    assert len(references) == 1
    handles[0].put("a", 1)
    handles[0].close()
    del handles[1]
    until(lambda: gc.collect() >= 0 and not served.gateway._relays)


def test_pickled_gateway_handle_does_not_contain_the_auth_token(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = served.connect()
    data = pickle.dumps(kv)
    credentials = kv._access.client(1)[0].endpoints.connection.credentials
    assert TOKEN.encode() not in data
    assert credentials.keys[0] not in data
    assert TOKEN not in repr([kv, kv.cluster, kv._group, credentials])
    assert pickle.loads(data).increment("n") == 1

    handles._known_credentials.clear()
    monkeypatch.setattr(handles, "_local_cluster", lambda: None)
    with pytest.raises(rayraft.BadConfiguration, match="Set RAYRAFT_TOKEN"):
        pickle.loads(data).increment("n")
    assert run_client(served, f"import pickle; print(pickle.loads({data!r}).increment('n'))") == "2\n"


def test_handle_that_is_passed_after_a_token_rotation_uses_the_new_token(served: Served) -> None:
    old = pickle.loads(pickle.dumps(served.connect()))
    old.increment("n")
    served.token_file.write_text(token := "n" * 32)
    served.restart()
    new = rayraft.connect(served.url(), token=token, ca_file=served.files.ca)
    assert pickle.loads(pickle.dumps(new)).increment("n") == 2


def test_gateway_handle_and_local_handle_are_not_treated_as_the_same_group(served: Served) -> None:
    assert is_same_group(served.connect("coord"), served.connect("coord"))
    assert not is_same_group(served.connect("coord"), served.coord)


def test_admin_call_through_a_gateway_raises_and_suggests_using_ray(served: Served) -> None:
    cluster = served.connect().cluster
    assert cluster.status() == {1: "kv"}
    with pytest.raises(rayraft.BadConfiguration, match=r"requires Ray.*rayraft.connect\('kv'\).cluster.shutdown"):
        cluster.shutdown()
    assert not hasattr(cluster, "scale")


def test_group_outside_the_allowlist_is_reported_as_missing(served: Served) -> None:
    coord = served.connect("coord")
    served.directory = SandboxDirectory(served.directory.sandbox)  # the old gateway may still have a lookup in flight
    served.restart(groups=frozenset({"kv"}))
    for name in ("coord", "missing", "coord#0"):
        with pytest.raises(rayraft.NoSuchGroup, match=rf"no group '{name}' \(it serves: kv\)"):
            served.connect(name)
    with pytest.raises(rayraft.CommandTimeout):
        coord.options(timeout=0.5).count_runs("")
    assert not served.directory.lookups


def test_connect_times_out_while_the_ray_head_hangs(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    kv, head_is_back = served.connect(), threading.Event()
    kv.put("a", 1)
    monkeypatch.setattr(handles, "MIN_REPLY_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(served.directory, "describe", lambda _: head_is_back.wait(WAIT_TIMEOUT))
    with pytest.raises(rayraft.GatewayError, match=r"did not reply within 0\.2 s"):
        served.connect(timeout=0.2)
    assert kv.get("a") == 1
    head_is_back.set()


def test_connect_rejects_bad_arguments(served: Served, tmp_path: Path) -> None:
    for options, message in [
        ({"token": None}, "Pass token=..., or set RAYRAFT_TOKEN"),
        ({"token": served.token_file}, "must be a string, not PosixPath"),
        ({"ca_file": tmp_path / "missing.pem"}, "cannot load the CA file .*No such file"),
        ({"ca_file": served.token_file}, "cannot load the CA file"),
        ({"timeout": -1}, "timeout must be"),
    ]:
        with pytest.raises(rayraft.BadConfiguration, match=message):
            served.connect(**options)
    with pytest.raises(rayraft.BadConfiguration, match="'kv' is a name"):
        rayraft.connect("kv", token=TOKEN)

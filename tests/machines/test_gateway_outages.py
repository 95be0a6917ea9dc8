"""A client outside the cluster during a partition, a suspension, the loss of the Ray cluster, and on a slow network."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import rayraft
from rayraft.lab.chaos.machines import wait_for
from tests.machines.gateway_agents import LONG_TIMEOUT, Holder, Operator, Session
from tests.machines.gateway_site import BALANCER, CLUSTER, LAPTOP, WAIT_SECONDS, Agent, Site
from tests.machines.short_silence import ShortSilence

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
GROUPS = {
    "kv": (rayraft.KeyValue, {}),
    "coord": (rayraft.Coordinator, {"nodes": 1}),
    "sharded": (rayraft.KeyValue, {"nodes": 1, "shards": 2}),
}


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as made:
        made.start_gateway()
        yield made


def connect(site: Site, session: Agent, *names: str) -> Agent:
    """Assign a handle to each of the variables ``names``."""
    for name in names:
        statement = f"{name} = rayraft.connect(url, token=token, timeout_s={LONG_TIMEOUT})"
        session.run(statement, url=site.url(name), token=site.token)
    return session


def wait_until(session: Agent, expression: str) -> None:
    wait_for(lambda: session.get(expression), WAIT_SECONDS, f"{expression} is still false", every_s=0.1)


def holder_of(site: Site, lock: str) -> Agent:
    holder = site.agent(LAPTOP, Holder)
    holder.hold(site.url("coord"), site.token, lock)
    return holder


def time_of_grant(operator: Agent, lock: str) -> float:
    operator.run(f"held = rayraft.Lock(coord, {lock!r}).acquire(); granted_at = time.monotonic()")
    return operator.get("granted_at")


def test_locks_and_owned_keys_expire_only_when_client_heartbeats_stop(site: Site) -> None:
    site.start_balancer()
    operator = site.agent(CLUSTER, Operator)
    for name in ("kv", "coord"):
        operator.start(name, GROUPS[name][0], str(site.data / name), settings=ShortSilence(), **GROUPS[name][1])

    exiting = holder_of(site, "exit")
    assert operator.get("rayraft.Lock(coord, 'exit').acquire(timeout=0) is None")
    exiting.exit()
    assert operator.get("rayraft.Lock(coord, 'exit').acquire(timeout=0) is not None")

    owner, partitioned = connect(site, site.agent(LAPTOP, Session), "kv"), holder_of(site, "partition")
    owner.run("kv.put('owner', 1, owned=True); kv.close(); del kv; import gc; gc.collect()")
    sleeper = connect(site, holder_of(site, "sleep"), "kv")
    sleeper.run("kv.put('sleeper', 1, owned=True)")
    with sleeper.suspended():
        granted_at = time_of_grant(operator, "sleep")
        wait_until(operator, "not kv.contains('sleeper')")
    assert sleeper.wait_until_lost() < granted_at
    # Both have been idle for longer than the sleeper.
    assert operator.get("kv.contains('owner')")
    assert not partitioned.get("held.lost.is_set()")

    with site.laptop_offline():
        granted_at = time_of_grant(operator, "partition")
        assert partitioned.wait_until_lost() < granted_at
        wait_until(operator, "not kv.contains('owner')")
    operator.run("held.release()")
    assert partitioned.get("lock.acquire().token") > operator.get("held.token")


@pytest.mark.parametrize("source", ["disks", "backup", "archive"])
def test_gateway_handles_keep_working_after_their_group_moves_to_a_new_ray_cluster(site: Site, source: str) -> None:
    def start_groups(*, is_first: bool) -> Agent:
        operator = site.agent(CLUSTER, Operator)
        for name, (cls, options) in GROUPS.items():
            directory = site.data / (name if is_first or source == "disks" else f"new-{name}")
            if source == "archive":
                options = options | {"archive": str(site.shared / name), "takeover": not is_first}
            if source == "backup" and not is_first:  # the client must discover other members
                options = options | {"nodes": 3 if name == "coord" else 1}
                operator.start(name, str(site.shared / name), str(directory), **options)
            else:
                operator.start(name, cls, str(directory), **options)
        return operator

    def save(name: str) -> None:
        if source != "disks":
            call = f"backup({str(site.shared / name)!r})" if source == "backup" else "flush_archive()"
            operator.run(f"{name}.cluster.{call}")

    site.start_balancer()
    operator = start_groups(is_first=True)
    client = connect(site, site.agent(LAPTOP, Holder), "kv", "sharded")
    increment_all = "[sharded.increment(str(key)) for key in range(8)]"
    client.run(f"{increment_all}; kv.increment('n'); kv.put('w/before', 1); changes = rayraft.watch(kv, 'w/')")
    assert client.get("next(changes).key") == "w/before"
    save("sharded")
    save("coord")
    client.run(increment_all)  # a backup lacks these commands and the lock
    client.hold(site.url("coord"), site.token, "lock")
    with site.dropping(BALANCER, LAPTOP):
        client.run("unacknowledged = kv.increment.remote('n')")
        wait_until(operator, "kv.get('n') == 2")
        save("kv")
        site.kill_machine(CLUSTER)
    site.replace_ray_cluster()
    operator = start_groups(is_first=False)

    assert client.error_of("unacknowledged.result()") in ([], ["SessionExpired"] if source != "disks" else [])
    assert client.get("kv.increment('n')") == 3
    restored = operator.get("[sharded.get(str(key)) for key in range(8)]")
    assert set(restored) <= {"disks": {2}, "backup": {1}, "archive": {1, 2}}[source]
    assert client.get(increment_all) == [value + 1 for value in restored]

    operator.run("kv.put('w/after', 1)")
    seen = client.get("list(iter(lambda: next(changes).key, 'w/after'))")
    assert seen == [] or (source != "disks" and seen[1:] == ["w/before"])  # a reset, then the contents

    if operator.get("(taken := rayraft.Lock(coord, 'lock').acquire(timeout=0)) is not None"):
        assert source != "disks"
        client.wait_until_lost()
        operator.run("taken.release()")
    else:
        assert source != "backup"
        client.run("held.release()")
    assert client.get("lock.acquire().token > held.token")


def test_gateway_handle_refuses_an_unrelated_group_that_reuses_the_name_of_its_group(site: Site) -> None:
    def start_groups(directory: str) -> Agent:
        operator = site.agent(CLUSTER, Operator)
        for name, (cls, options) in GROUPS.items():
            operator.start(name, cls, str(site.data / directory / name), **options | {"nodes": 1})
        return operator

    site.start_balancer()
    start_groups("first")
    client = connect(site, holder_of(site, "lock"), "kv", "sharded")
    client.run("kv.put('key', 1); sharded.put('key', 1)")
    site.replace_ray_cluster()
    operator = start_groups("second")
    for name in ("kv", "sharded"):
        for call in ("put('key', 2)", "get('key')"):
            errors = client.error_of(f"{name}.options(timeout_s=30).{call}")
            assert "WrongGroup" in errors, (name, call)
        assert operator.get(f"{name}.count()") == 0
    client.wait_until_lost()
    assert connect(site, client, "kv").get("kv.increment('key')") == 1


def test_large_values_are_not_retransmitted_on_a_slow_network(site: Site) -> None:
    site.start_balancer("--round-trip", "0.2", "--bandwidth", "1e6")
    site.agent(CLUSTER, Operator).start("kv", rayraft.KeyValue, str(site.data / "kv"))
    client = connect(site, site.agent(LAPTOP, Session), "kv")
    # Each transfer takes longer than `ClientConfig.attempt_timeout` and the heartbeat timeout.
    for count, size in ((1, 12_000_000), (24, 500_000)):
        client.run(f"import os; values = {{str(key): os.urandom({size}) for key in range({count})}}")
        for call, expected in (("put.remote(key, values[key])", "None"), ("get.remote(key)", "values[key]")):
            before = site.laptop_bytes()
            client.run(f"pending = {{key: kv.{call} for key in values}}")
            assert client.get(f"all(pending[key].result() == {expected} for key in values)")
            client.run("kv.increment('barrier')")  # any copies are ahead of it
            assert 1 <= (site.laptop_bytes() - before) / (count * size) < 1.5, (call, count)

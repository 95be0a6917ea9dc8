"""Who has a lock on another machine: it dies there, or its machine is cut off while it goes on."""

from pathlib import Path
from typing import Any

import pytest

from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.testbed.machines import HEAD, selector, wait_for
from tests.emulated.short_silence import ShortSilence

pytest_plugins = ["tests.emulated.shared"]
pytestmark = pytest.mark.cluster
LONGEST = 200.0  # seconds until the lock of a machine that is cut off is free, on a computer that has much to do


def scenes() -> dict[str, Any]:
    """Return what the machines' programs do. Functions in a function travel to them as they are."""

    def start(data: Path) -> None:
        """The group of the dead holder keeps the default silence, so a prompt release cannot be a timeout."""
        import rayraft

        groups: dict[str, dict[str, Any]] = {
            "dead": {"nodes": 1, "placement": selector([HEAD])},
            "cut": {"settings": ShortSilence()},
        }
        for name, options in groups.items():
            rayraft.start(
                rayraft.Coordinator, name=name, data_dir=data / name, supervise=False, start_timeout=300, **options
            )

    def stop() -> None:
        import rayraft

        for name in ("dead", "cut"):
            rayraft.connect(name).cluster.shutdown()

    def hold(name: str, said: str, dies: bool) -> None:
        import os
        import signal

        import rayraft
        from rayraft.util.uptime import uptime

        held = rayraft.Lock(rayraft.connect(name), name).acquire()
        assert held is not None
        Path(f"{said}.has").touch()
        while dies and not Path(f"{said}.die").exists():
            held.lost.wait(0.05)
        if not dies:
            held.lost.wait()
        Path(said).write_text(str(uptime()))
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)

    def take(name: str, said: str) -> None:
        import rayraft
        from rayraft.util.uptime import uptime

        lock = rayraft.Lock(rayraft.connect(name), name)
        Path(f"{said}.waits").touch()
        assert lock.acquire(timeout=LONGEST) is not None
        Path(f"{said}.got").write_text(str(uptime()))

    return {"start": start, "stop": stop, "hold": hold, "take": take}


@pytest.mark.release
def test_lock_passes_to_a_waiter_only_after_the_holder_dies_or_knows_it_lost_the_lock(group: Group) -> None:
    play, machines = scenes(), group.machines
    dead, cut = machines.shared / "dead", machines.shared / "cut"
    with group.one_driver():
        group.order(play["start"], machines.data)
        for said, dies in ((dead, True), (cut, False)):
            machines.begin_call(3, play["hold"], said.name, str(said), dies)
            wait_for(Path(f"{said}.has").exists, 200.0, "nobody has the lock")
            machines.begin_call(1, play["take"], said.name, str(said))
            wait_for(Path(f"{said}.waits").exists, 200.0, "nobody waits")
        Path(f"{dead}.die").touch()
        assert -1 < free_after(dead) < 60, "its machine was asked"
        machines.isolate(3)
        assert free_after(cut) > 0, "it has learned of the loss before"
        machines.heal()
        group.order(play["stop"])


def free_after(said: Path) -> float:
    """Return for how long nobody has believed to have the lock."""
    got = Path(f"{said}.got")
    wait_for(lambda: got.exists() and got.read_text(), LONGEST, "the next one does not get the lock")
    print(f"the lock {said.name!r} was free after {float(got.read_text()) - float(said.read_text()):.3f} s")
    return float(got.read_text()) - float(said.read_text())

"""Applications whose own modules cannot be pickled. Their files are deleted before their runs execute."""

import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import ray

import rayraft

WAIT_TIMEOUT = 180.0
CONTEXT = """
    import contextvars, enum, sqlite3, threading

    Kind = enum.Enum("Kind", "NET GROSS")
    tenant = contextvars.ContextVar("tenant", default="none")
    lock = threading.Lock()
    databases = {"main": sqlite3.connect(":memory:", check_same_thread=False)}

    class Client:
        def __init__(self):
            self.pool = threading.RLock()

    class Declined(Exception):
        pass

    client = Client()

    def price():
        with lock:
            return VERSION
"""
FLOWS = """
    import rayraft
    from shop.core import context
    from shop.core.context import Declined, client, databases, lock, tenant

    @rayraft.step
    def look_up():
        import taxes

        return context.price(), taxes.RATE, context.Kind.NET

    @rayraft.step
    def greet():
        with lock, client.pool:
            return tenant.get(), databases["main"].execute("select 7").fetchone()[0]

    @rayraft.step
    def decline():
        with lock:
            raise Declined

    class Till:
        @rayraft.step
        def total(self):
            return tenant.get()

    def child(name):
        tenant.set(name)
        return greet()

    def welcome(coord, name):
        rayraft.receive()
        tenant.set(name)
        local = rayraft.step(lambda: lock.locked())
        try:
            decline.remote().result()
        except Declined:
            steps = [greet(), greet.remote().result(), Till().total.remote().result(), local.remote().result()]
        started = rayraft.Flow(coord, name + "/started", child, "started").start()
        children = [started.result(), rayraft.Flow(coord, name + "/inline", child, "inline").result()]
        found = {look_up(), look_up.remote().result()}
        return steps, children, [(price, rate, kind is context.Kind.NET) for price, rate, kind in found]
"""
START = """
    rayraft.Flow(coord := rayraft.connect("coord"), NAME, welcome, coord, NAME).start()
"""


def run_application(root: Path, name: str, version: int) -> None:
    """Start the run ``name``, whose function is in the script itself or in a module, and delete all files.

    ``shop`` and ``shop.flows`` are namespace packages, and ``shop.core`` is a regular one.
    """
    flows = textwrap.dedent(FLOWS)
    imports = "import rayraft\nfrom shop.flows.orders import welcome"
    files = {
        "shop/core/__init__.py": "",
        "shop/core/context.py": textwrap.dedent(CONTEXT).replace("VERSION", str(version)),
        "shop/flows/orders.py": flows,
        "taxes.py": f"RATE = {version}",
        "script.py": (flows if name == "script" else imports) + textwrap.dedent(START).replace("NAME", repr(name)),
    }
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    environment = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    subprocess.run([sys.executable, root / "script.py"], env=environment, check=True)
    shutil.rmtree(root)


def test_each_run_gets_the_source_of_its_own_version_of_a_package_that_cannot_be_pickled(
    start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    versions = {"script": 1, "module": 20}
    for name, version in versions.items():
        run_application(tmp_path / "application", name, version)
    for name in versions:
        rayraft.Flow(coord, name).send("go")
    for name, version in versions.items():
        steps, children, found = rayraft.Flow(coord, name).result(WAIT_TIMEOUT)
        assert steps == [(name, 7), ("none", 7), "none", False]
        assert children == [("started", 7), ("inline", 7)]
        assert found == [(version, version, True)]

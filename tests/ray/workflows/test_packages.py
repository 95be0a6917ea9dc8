"""Applications whose own modules cannot be pickled. Their files are deleted before their runs execute."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft

WAIT_TIMEOUT = 180.0
CONTEXT = """
    import contextvars, sqlite3, threading

    tenant = contextvars.ContextVar("tenant", default="none")
    lock = threading.Lock()
    databases = {"main": sqlite3.connect(":memory:", check_same_thread=False)}

    class Client:
        def __init__(self):
            self.pool = threading.RLock()

    class Declined(Exception):
        pass

    client = Client()
"""
# The import statement, and the prefix of the names that it binds.
IMPORTS = {
    "dotted": ("import shop.core.context", "shop.core.context."),
    "module": ("from shop.core import context", "context."),
    "names": ("from shop.core.context import Declined, client, databases, lock, tenant", ""),
    "relative": ("from ..core.context import *", ""),
    "own": (textwrap.dedent(CONTEXT), ""),
}
FLOWS = """
    import rayraft

    @rayraft.step
    def greet():
        with {at}lock, {at}client.pool:
            return {at}tenant.get(), {at}databases["main"].execute("select 7").fetchone()[0]

    @rayraft.step
    def decline():
        with {at}lock:
            raise {at}Declined

    class Till:
        @rayraft.step
        def total(self):
            return {at}tenant.get()

    def child(name):
        {at}tenant.set(name)
        return greet()

    def welcome(coord, name):
        rayraft.receive()
        {at}tenant.set(name)
        local = rayraft.step(lambda: {at}lock.locked())
        try:
            decline.remote().result()
        except {at}Declined:
            steps = [greet(), greet.remote().result(), Till().total.remote().result(), local.remote().result()]
        started = rayraft.Flow(coord, name + "/started", child, "started").start()
        return *steps, started.result(), rayraft.Flow(coord, name + "/inline", child, "inline").result()
"""
SCRIPT = """
    import importlib, sys

    coord = rayraft.connect("coord")
    for name in sys.argv[1:]:
        function = welcome if name == "script" else importlib.import_module("shop.flows." + name).welcome
        rayraft.Flow(coord, name, function, coord, name).start()
"""


def flows_source(style: str) -> str:
    statement, prefix = IMPORTS[style]
    return statement + textwrap.dedent(FLOWS).format(at=prefix)


def write_application(root: Path) -> None:
    """``shop`` and ``shop.flows`` are namespace packages, and ``shop.core`` is a regular one."""
    files = {f"shop/flows/{style}.py": flows_source(style) for style in IMPORTS}
    files |= {"shop/core/__init__.py": "", "shop/core/context.py": textwrap.dedent(CONTEXT)}
    files["script.py"] = flows_source("names") + textwrap.dedent(SCRIPT)
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.cluster
@pytest.mark.parametrize(
    "styles",
    [
        pytest.param(["names"], marks=pytest.mark.long),
        pytest.param(["script", "dotted", "module", "relative", "own"], marks=pytest.mark.slow),
    ],
)
def test_a_package_that_cannot_be_pickled_is_shipped_as_source(
    start_group: Callable[..., rayraft.Handle], tmp_path: Path, styles: list[str]
) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1)
    write_application(root := tmp_path / "application")
    environment = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    subprocess.run([sys.executable, root / "script.py", *styles], env=environment, check=True)
    shutil.rmtree(root)
    for name in styles:
        (run := rayraft.Flow(coord, name)).send("go")
        assert run.result(WAIT_TIMEOUT) == ((name, 7), ("none", 7), "none", False, ("started", 7), ("inline", 7))

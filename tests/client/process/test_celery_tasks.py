"""A Celery task waits for its commands before its result is stored, or its successor is sent."""

import subprocess
import sys

import pytest

# The hooks last for the life of a process.
PROGRAM = """
import time
from celery import Celery, signals
from celery.app.trace import build_tracer
import rayraft
from rayraft.testing import Sandbox

class Slow:
    @rayraft.command
    def work(self):
        time.sleep(0.05)

app = Celery(broker="memory://", backend="cache+memory://")
sent = []

@app.task(bind=True)
def task(self, ending):
    sent.append(slow.work.remote())
    if ending == "retry":
        raise self.retry()
    if ending == "raise":
        raise ValueError

def report(what):
    print(what, sent[-1].done())

with Sandbox() as sandbox:
    slow = sandbox.start(Slow, name="slow")
    signals.after_task_publish.connect(lambda **_: report("SENT"), weak=False)
    app.backend.store_result = lambda task_id, result, state, *_, **__: report(state)
    trace = build_tracer(task.name, task, app=app)
    for ending, chain in [("return", None), ("raise", None), ("retry", None), ("return", [task.si("return")])]:
        trace("1", [ending], {}, {"id": "1", "chain": chain, "delivery_info": {}})
"""


@pytest.mark.long
def test_commands_are_stored_before_any_outcome_of_their_task() -> None:
    pytest.importorskip("celery")
    output = subprocess.run([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True, check=True).stdout
    assert output.splitlines() == [
        f"{what} True" for what in ("SUCCESS", "FAILURE", "SENT", "RETRY", "SENT", "SUCCESS")
    ]

"""Which class the stored instances of a script's classes get when another run of the script loads them."""

import pickle
import sys
from types import ModuleType

import pytest
import ray
from cloudpickle import cloudpickle

import rayraft
from rayraft.durable_actors.script_classes import ScriptClasses
from rayraft.durable_actors.values import Codec, Pickled
from rayraft.machine.code import former_names
from tests.durable_actors.test_values import Actor, save

NAMESAKES = """
import enum
class Job:
    class State(enum.Enum):
        QUEUED = 1
    class Tag: ...
class Machine:
    class State(enum.Enum):
        UP = 1
    class Tag: ...
"""


@pytest.fixture
def run(monkeypatch):
    def run_script(source):
        """Return the script's module, and the codec of an actor that it has created."""
        monkeypatch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
        for copy in cloudpickle, ray.cloudpickle.cloudpickle:  # a new process knows no classes
            monkeypatch.setattr(copy, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})
            monkeypatch.setattr(copy, "_DYNAMIC_CLASS_TRACKER_BY_CLASS", {})
        exec(source, vars(script))
        return script, Codec(Actor(), pickle.loads(pickle.dumps(ScriptClasses())))

    return run_script


def test_nested_classes_with_one_name_stay_apart(run):
    old, codec = run(NAMESAKES)
    stored = save(codec, all=[old.Machine.State.UP, old.Job.State.QUEUED, old.Machine.Tag(), old.Job.Tag()])
    new, codec = run(NAMESAKES)
    loaded = codec.load_state(stored)["all"]
    assert [*map(type, loaded)] == [new.Machine.State, new.Job.State, new.Machine.Tag, new.Job.Tag]


def test_the_classes_in_a_state_of_1_3_are_found(run):
    source = NAMESAKES + "class Plain: ..."
    old, _ = run(source)
    stored = Pickled(cloudpickle.dumps({"all": [old.Machine.State.UP, old.Plain()]}))
    new, codec = run(source)
    loaded = codec.load_state(stored)["all"]
    assert loaded[0] is new.Machine.State.UP
    assert type(loaded[1]) is new.Plain


def test_a_class_that_has_left_the_script_is_refused_until_it_has_a_successor(run):
    old, codec = run("class Draft: ...")
    stored = save(codec, draft=old.Draft())
    with pytest.raises(rayraft.Unreadable, match=r'renamed_from\("__main__.Draft"\)'):
        run("class Letter: ...")[1].load_state(stored)
    new, codec = run("import rayraft\n@rayraft.renamed_from('__main__.Draft')\nclass Letter: ...")
    del former_names.classes_by_former_name["__main__", "Draft"]  # a worker has not run the decorator
    assert type(codec.load_state(stored)["draft"]) is new.Letter


def test_a_sentinel_of_the_script_keeps_its_identity_in_a_worker(run):
    def start():
        script, _ = run("UNSET = object()\nclass Trainer:\n    def is_new(self): return self.best is UNSET")
        script.__file__ = "/site-packages/ray/default_worker.py"
        actor = type("Trainer", (script.Trainer,), {"__ray_actor_class__": script.Trainer, "__module__": "train"})()
        return script, Codec(actor, ScriptClasses())

    old, codec = start()
    stored = save(codec, best=old.UNSET)
    new, codec = start()
    assert codec.load_state(stored)["best"] is new.UNSET


def test_a_class_of_a_caller_keeps_its_stored_code(run):
    _, codec = run("")
    caller, _ = run("class Quote:\n    def price(self): return 7")
    stored = save(codec, quote=caller.Quote())
    assert run("")[1].load_state(stored)["quote"].price() == 7

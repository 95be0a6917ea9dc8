"""The values of the ObjectRefs in a durable actor's state, with a dict in place of Ray's object store."""

import pickle

import pytest
import ray
from ray.exceptions import RayTaskError, WorkerCrashedError

import rayraft
from rayraft.durable_actors import references
from rayraft.ray import private
from tests.durable_actors.test_values import Patched, codec_for, save


class Objects(dict):
    def put(self, value):
        self[reference := ray.ObjectRef.from_random()] = value
        return reference


@pytest.fixture
def objects(monkeypatch):
    objects = Objects()
    monkeypatch.setattr(ray, "put", objects.put)
    monkeypatch.setattr(references, "is_finished", objects.__contains__)
    monkeypatch.setattr(references, "ray_session_name", lambda: "cluster")
    monkeypatch.setattr(private, "value_or_error", lambda reference, timeout_s: objects[reference])
    monkeypatch.setattr(private, "pickle_reference", pickle.dumps)
    monkeypatch.setattr(private, "owns_object", lambda reference: True)
    return objects


@pytest.fixture
def restart(objects, monkeypatch):
    def load_in_new_process(stored):
        objects.clear()
        monkeypatch.setattr(references, "_THIS_PROCESS", references._THIS_PROCESS + "+")
        codec = codec_for()
        return codec, codec.load_state(stored)

    return load_in_new_process


def test_values_are_put_again_once_and_keep_their_names(objects, restart):
    inner = ray.put("inner")
    stored = save(codec_for(), all=Patched([inner, ray.ObjectRef(inner.binary()), ray.put({"nested": inner})]))
    assert len(objects) == 2  # the trial has put nothing
    codec, state = restart(stored)
    first, second, outer = state["all"].data
    assert (objects[first], second, objects[outer], len(objects)) == ("inner", first, {"nested": first}, 2)
    assert codec.dump_state(state).constants.keys() == stored.constants.keys()


@pytest.mark.parametrize("error", [RayTaskError("task", "its traceback", KeyError("a")), WorkerCrashedError()])
def test_a_failed_task_still_fails(objects, restart, error):
    _, state = restart(save(codec_for(), failed=ray.put(error)))
    assert isinstance(objects[state["failed"]].as_instanceof_cause(), type(getattr(error, "cause", error)))


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_pending_reference_is_saved_once_it_has_finished(objects, restart, is_nested):
    def result_in(state):
        return objects[objects[state["held"]][0] if is_nested else state["held"]]

    codec, pending = codec_for(), ray.ObjectRef.from_random()
    held = ray.put([pending]) if is_nested else pending
    early = save(codec, held=held)
    objects[pending] = "done"
    late = save(codec, held=held)
    late.constants.update(early.constants)  # the store never fetches a constant twice
    assert isinstance(result_in(restart(early)[1]).cause, rayraft.Unreadable)
    codec, state = restart(late)
    assert result_in(state) == "done"
    assert codec.dump_state(state).constants.keys() == late.constants.keys()


def test_a_pending_reference_of_another_owner_lasts_as_long_as_the_cluster(objects, restart, monkeypatch):
    monkeypatch.setattr(private, "owns_object", lambda reference: False)
    stored = save(codec_for(), held=(pending := ray.ObjectRef.from_random()))
    assert restart(stored)[1] == {"held": pending}
    monkeypatch.setattr(references, "ray_session_name", lambda: "another cluster")
    for _ in range(2):  # the stand-in dies with each process too
        codec, state = restart(stored)
        assert isinstance(objects[state["held"]].cause, rayraft.Unreadable)
        stored = save(codec, **state)


def test_a_value_that_cannot_be_pickled_is_refused(objects):
    with pytest.raises(rayraft.BadCall, match=r"the value of ObjectRef.*cannot be saved"):
        save(codec_for(), held=ray.put(n for n in ()))

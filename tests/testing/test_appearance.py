"""A handle shows the signatures and docstrings of the user's class."""

import inspect
import pickle
import pydoc

import rayraft
from rayraft.testing import Sandbox


class Tracker:
    """Experiments and their losses."""

    def create(self, name: str, /, lr: float = 0.1, *, tags: tuple[str, ...] = ("new",), **extra) -> int:
        """Register a run."""
        return 1

    @rayraft.query
    def get(self, name, default=None):
        return default

    def show(self, other) -> str:
        return repr(other)


def test_methods_have_the_signatures_of_the_class(sandbox: Sandbox) -> None:
    sandbox.start(Tracker)
    handle = sandbox.connect("Tracker")
    assert inspect.signature(handle.get) == inspect.signature(Tracker().get)
    assert str(inspect.signature(handle.create)) == str(inspect.signature(Tracker().create))


def test_help_shows_the_docstrings_of_the_class(sandbox: Sandbox) -> None:
    handle = sandbox.start(Tracker)
    assert "Register a run." in pydoc.render_doc(handle.create)
    text = pydoc.render_doc(handle)
    assert "Experiments and their losses." in text
    assert "get(name, default=None)" in text
    assert inspect.getdoc(rayraft.Handle).startswith("A proxy for a replicated object.")


def test_repr_shows_the_class_unless_the_handle_was_passed(sandbox: Sandbox) -> None:
    handle = sandbox.start(Tracker)
    assert repr(handle) == "<rayraft handle of 'Tracker': Tracker on 1 node in a sandbox>"
    assert repr(pickle.loads(pickle.dumps(handle))) == "<rayraft handle of 'Tracker'>"
    assert handle.show(handle) == "<rayraft handle of 'Tracker'>"


def test_a_closed_handle_can_still_be_inspected(sandbox: Sandbox) -> None:
    handle = sandbox.start(Tracker)
    create = handle.create
    handle.close()
    assert repr(handle) == "<rayraft handle of 'Tracker': closed>"
    assert handle.__doc__ == rayraft.Handle.__doc__
    assert list(inspect.signature(create).parameters) == ["args", "kwargs"]

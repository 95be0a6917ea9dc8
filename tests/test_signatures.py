"""`inspect.signature` evaluates annotations, so public ones must not name what only type checkers import."""

import inspect

import rayraft
import rayraft.testing


def test_signature_of_every_public_function_can_be_inspected() -> None:
    public = [getattr(module, name) for module in (rayraft, rayraft.testing) for name in module.__all__]
    members = [item for cls in public if isinstance(cls, type) for item in inspect.getmembers_static(cls)]
    methods = [member for name, member in members if not name.startswith("_")]
    signatures = {
        function: inspect.signature(function) for function in public + methods if inspect.isfunction(function)
    }
    assert "nodes" in signatures[rayraft.start].parameters

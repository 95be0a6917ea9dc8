"""Clients of 6814500 can read what the current nodes send them."""

from __future__ import annotations

import pickle

import msgspec
import pytest

from rayraft.storage import identity


def test_older_client_can_unpickle_a_node_identity_that_has_newer_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node's report includes its identity, and `rayraft.connect` reads the report."""
    current = identity.Identity(group="g", cluster_id="c", node_id=1, disk_id="d", voters=(1,), object_id="o")
    assert pickle.loads(data := pickle.dumps(current)) == current
    fields = [name for name in current.__struct_fields__ if name != "object_id"]
    older = msgspec.defstruct("Identity", fields, frozen=True, kw_only=True)
    monkeypatch.setattr(identity, "Identity", older)
    assert pickle.loads(data) == older(**{name: getattr(current, name) for name in fields})

"""`rayraft status` lists a store's durable actors, and `rayraft delete --actor` deletes a state."""

import json
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace

import pytest

import rayraft
from rayraft.cli.durable_actors import STORE_METHODS
from rayraft.errors import StaleFence
from rayraft.ray.spec import NodeState
from rayraft.testing import Sandbox
from tests.cli.support import FakeCluster, invoke, ledger, no_ray, replica, report
from tests.durable_actors.support import FakeRay

__all__ = ["ledger", "no_ray"]  # fixtures


@rayraft.durable(store="actors")
class Notes:
    def __init__(self) -> None:
        self.text = ""

    def write(self, text: str) -> None:
        self.text += text


@pytest.fixture
def fake(ledger: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeRay]:
    with Sandbox() as sandbox:
        fake = FakeRay(sandbox, monkeypatch)
        monkeypatch.setattr("rayraft.ray.session.ray_session", lambda *_, **__: nullcontext())
        for module in ("connection", "ray_status"):
            monkeypatch.setattr(f"rayraft.cli.{module}.connect", lambda *_, **__: fake.store)
        report_as("leader", monkeypatch)
        yield fake


def report_as(role: str, monkeypatch: pytest.MonkeyPatch) -> None:
    node = replace(report(1, NodeState.RUNNING, None, replica(role, 9, 9)), methods=dict.fromkeys(STORE_METHODS, True))
    monkeypatch.setattr(FakeCluster, "status", lambda self: {1: node})


def start(fake: FakeRay, name: str, text: str = "x") -> Notes:
    fake.name = name
    notes = fake.start(Notes, actor_id=name)
    fake.call(notes.write, text)
    return notes


def listed() -> dict[str, dict]:
    return {row["actor"]: row for row in json.loads(invoke("status", "ledger", "--json").stdout)["durable_actors"]}


def test_status_lists_each_actor_with_its_size_and_last_save(fake: FakeRay) -> None:
    assert "durable actor" not in invoke("status", "ledger", "--verbose").output
    start(fake, "team/large", "x" * 3_000_000)
    start(fake, "[red]:100:{a}")
    actors = listed()
    assert actors.keys() == {"team/large", "[red]:100:{a}"}
    assert 3_000_000 < actors["team/large"]["bytes"] < 3_100_000
    assert actors["team/large"]["saved_at"] > 0
    assert "[red]:100:{a}" in invoke("status", "ledger", "--verbose").output


def test_status_does_not_ask_a_store_without_a_leader(fake: FakeRay, monkeypatch: pytest.MonkeyPatch) -> None:
    start(fake, "notes")
    report_as("follower", monkeypatch)
    assert listed() == {}


def test_delete_takes_an_actors_name_with_or_without_its_namespace(fake: FakeRay) -> None:
    first = start(fake, "a/notes")
    start(fake, "b/notes")
    start(fake, "b/other-notes")
    ambiguous = invoke("delete", "ledger", "--actor", "notes")
    assert ambiguous.exit_code != 0
    assert "'a/notes', 'b/notes'" in ambiguous.output
    assert invoke("delete", "ledger", "--actor", "a/notes").stdout == "1\n"
    with pytest.raises(StaleFence):
        fake.call(first.write, "late")
    assert invoke("delete", "ledger", "--actor", "notes").stdout == "1\n"
    assert listed().keys() == {"b/other-notes"}
    assert start(fake, "a/notes", "new").text == "new"


def test_delete_of_an_unknown_actor_fails_and_suggests_a_name(fake: FakeRay) -> None:
    start(fake, "notes")
    result = invoke("delete", "ledger", "--actor", "note")
    assert result.exit_code != 0
    assert "Did you mean 'notes'?" in result.output
    assert listed().keys() == {"notes"}

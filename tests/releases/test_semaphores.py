"""A durable actor whose stored semaphores have permits taken starts with all of them."""

from pathlib import Path

import pytest

from rayraft.testing import Sandbox
from tests.durable_actors.support import FakeRay
from tests.releases.semaphores import FILE, Crawler
from tests.releases.test_durable import keys_in

SAMPLES = sorted(Path(__file__).parent.glob(f"*/{FILE}"))
WITHOUT_MARKS = "4370ee6"  # it does not say which semaphores a call has made


@pytest.mark.parametrize("path", SAMPLES, ids=lambda path: path.parent.name)
def test_stored_semaphores_have_all_their_permits(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Sandbox() as sandbox:
        fake = FakeRay(sandbox, monkeypatch)
        fake.store.put_many(keys_in(path))
        for _ in range(2):
            crawler = fake.start(Crawler)
            assert crawler.started == 2
            assert crawler.limits["shared"] is crawler.slots
            assert {name: each._value for name, each in crawler.limits.items()} == {"shared": 2, "own": 3, "late": 4}
            assert crawler.uploads._value == (1 if path.parent.name == WITHOUT_MARKS else 5)

from collections.abc import Iterator

import pytest

from tests.coordination.support import Processes, Solo, solo


@pytest.fixture
def group() -> Iterator[Solo]:
    with solo() as found:
        yield found
        found.do(lambda: found.object.check())


@pytest.fixture
def processes(group: Solo, monkeypatch: pytest.MonkeyPatch) -> Processes:
    return Processes(group, monkeypatch)

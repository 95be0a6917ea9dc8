"""The sandbox accepts equal objects that pickle differently, and still finds a real difference."""

import pytest

import rayraft
from rayraft.testing import Sandbox


class Table:
    """Its image holds the number of appends since it was loaded, as that of a chunked table does."""

    def __init__(self) -> None:
        self.rows: list[int] = []
        self.chunks = 0

    def __getstate__(self) -> bytes:
        return bytes([self.chunks, *self.rows])

    def __setstate__(self, image: bytes) -> None:
        self.rows, self.chunks = [*image[1:]], 0


class Tables:
    def __init__(self) -> None:
        self.table = Table()

    def append(self, row: int) -> list[int]:
        self.table.rows.append(row)
        self.table.chunks += 1
        return self.table.rows

    def append_address(self) -> None:
        self.table.rows += id(self).to_bytes(8)


def test_an_image_that_depends_on_loading_is_no_divergence() -> None:
    with Sandbox() as sandbox:
        tables = sandbox.start(Tables)
        for row in range(3):
            assert tables.append(row) == [*range(row + 1)]
            sandbox.restart()


@pytest.mark.long
def test_an_image_that_differs_in_each_replay_is_a_divergence() -> None:
    with pytest.raises(rayraft.StateDiverged, match="replaying the log"), Sandbox() as sandbox:
        sandbox.start(Tables).append_address()

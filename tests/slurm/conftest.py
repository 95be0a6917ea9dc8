from collections.abc import Iterator

import pytest

from tests.emulated.support import need_machines
from tests.slurm.cluster import Slurm, missing_programs, running_slurm


@pytest.fixture
def slurm() -> Iterator[Slurm]:
    need_machines()
    if missing := missing_programs():
        pytest.skip(f"Slurm is not installed: {', '.join(missing)} not found")
    with running_slurm() as cluster:
        yield cluster

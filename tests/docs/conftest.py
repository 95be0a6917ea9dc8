from collections.abc import Iterator

import pytest

from rayraft.ray.admin.cluster import shut_down
from rayraft.ray.discovery.names import list_groups


@pytest.fixture
def no_groups(ray_cluster: None) -> Iterator[None]:
    """Shut down the groups that a page leaves running."""
    before = list_groups()
    yield
    for name in list_groups().keys() - before:
        shut_down(name)

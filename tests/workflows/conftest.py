from tests.coordination.conftest import group as group
from tests.coordination.conftest import processes as processes

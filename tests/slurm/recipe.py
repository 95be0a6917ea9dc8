"""The batch script in `examples/deploy`, and its variants."""

from tests.docs.support import FILES

RECIPE = FILES["kv.sbatch"]


def with_last_line(line: str) -> str:
    return "\n".join([*RECIPE.splitlines()[:-1], line.strip(), ""])

"""Phrases that the benchmark's tables and progress messages share."""


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, such as "1 node" or "4 client processes"."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s"
    return f"{count:,} {noun if count == 1 else plural}"

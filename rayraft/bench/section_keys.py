"""The keys of the results of a section that runs once for each of several group sizes."""


def with_size(section: str, nodes: int | None) -> str:
    """Return the key of a section's results at one of several group sizes, such as ``reads@5``."""
    return f"{section}@{nodes}" if nodes else section


def split_size(key: str) -> tuple[str, int | None]:
    """Return the section and the group size of a key from `with_size`."""
    section, _, nodes = key.partition("@")
    return section, int(nodes) if nodes else None

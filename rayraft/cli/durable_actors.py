"""The durable actors of a store, as `status`, `delete` and the web UI show them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, Final

from rayraft.cli.common import echo, format_time, print_table
from rayraft.client.handle import Handle
from rayraft.durable_actors.states import delete_state, list_states
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.util.console import format_size
from rayraft.util.text import printable

if TYPE_CHECKING:  # the data commands start faster without them
    from rayraft.ray.admin.group_status import GroupStatus
    from rayraft.ray.admin.machine_status import ObjectStatus

STORE_METHODS: Final = frozenset({"commit", "get", "scan", "scan_range"})
LISTING_TIMEOUT_SECONDS: Final = 5.0
MAX_TABLE_ROWS: Final = 50


def is_available_store(groups: Iterable[GroupStatus]) -> bool:
    """Return whether these groups are a key-value store that can answer, so that asking it delays no diagnosis."""
    leaders = [group.reports.get(group.leader or 0) for group in groups]
    return all(getattr(leader, "methods", {}).keys() >= STORE_METHODS for leader in leaders)


def actor_rows(handle: Handle) -> list[dict[str, Any]]:
    return [
        {"actor": state.identity, "bytes": state.size, "saved_at": state.saved_at, "saved_by": state.owner}
        for state in list_states(handle)
    ]


def with_durable_actors(found: ObjectStatus, connect: Callable[[], Handle]) -> ObjectStatus:
    if not is_available_store(found.groups.values()):
        return found
    try:
        return found._replace(durable_actors=actor_rows(connect().options(timeout=LISTING_TIMEOUT_SECONDS)))
    except RayraftError as error:
        return found._replace(warnings=[*found.warnings, f"the durable actors cannot be listed: {error}"])


def print_actors(actors: Sequence[Mapping[str, Any]]) -> None:
    if not actors:
        return
    rows = [
        (actor["actor"], format_size(actor["bytes"]), format_time(actor["saved_at"]) if actor["saved_at"] else "-")
        for actor in actors[:MAX_TABLE_ROWS]
    ]
    if omitted := len(actors) - len(rows):
        rows.append((f"{omitted:,} more: see --json", "", ""))
    print_table(("durable actor", "size", "last save"), rows)


def delete_actor(handle: Handle, name: str) -> int:
    """Delete the state of the actor with this name, whose namespace may be omitted. Return the number of states."""
    identities = [state.identity for state in list_states(handle)]
    matches = [name] if name in identities else [each for each in identities if each.endswith(f"/{name}")]
    if len(matches) > 1:
        choices = ", ".join(map(repr, matches))
        raise BadConfiguration(f"several durable actors in {handle.name!r} are called {name!r}: give one of {choices}")
    if not matches:
        guess = "".join(f" Did you mean {each!r}?" for each in get_close_matches(name, identities, 1))
        raise BadConfiguration(
            f"{handle.name!r} has no state of a durable actor {name!r}.{guess} `rayraft status --verbose` lists them"
        )
    echo(f"deleting the state of {printable(matches[0])}", err=True)
    return int(delete_state(handle, matches[0]))

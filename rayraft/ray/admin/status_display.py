"""The dicts that ``cluster.status()`` returns, which a notebook or the REPL shows as a table."""

import html
import io
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from rayraft.util.text import printable

if TYPE_CHECKING:
    from rich.table import Table


class StatusDict(dict[int, Any]):
    """Node reports by node ID or, for a sharded object, a dict of them by shard number."""

    def __init__(self, reports: Mapping[int, Any] | Iterable[tuple[int, Any]] = (), name: str = "") -> None:
        super().__init__(reports)
        self._name = name
        self.update({key: StatusDict(each, f"{name}#{key}") for key, each in self.items() if type(each) is dict})

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # the receiver needs no rayraft to load it

    def _table_and_notes(self) -> tuple[Table, list[str]]:
        from rayraft.ray.admin.group_status import MEMBER_COLUMNS, GroupStatus, shard_table  # Rich is slow to import

        if any(isinstance(each, dict) for each in self.values()):
            shards = {f"{self._name}#{number}": GroupStatus(each) for number, each in sorted(self.items())}
            notes = [f"{name}: {note}" for name, shard in shards.items() for note in shard.notes()]
            return shard_table(self._name, shards, len(shards)), notes
        group = GroupStatus(self)
        return group.node_table(f"group {self._name}", MEMBER_COLUMNS), group.notes()

    def _summary(self) -> str:
        """Return the class, the number of nodes and their health, for the repr of a handle."""
        groups = [each for each in self.values() if isinstance(each, dict)] or [self]
        nodes = [report for group in groups for report in group.values()]
        reports = [report for report in nodes if not isinstance(report, Exception)]
        serving = [report for report in reports if report.replica and report.state.value == "running"]
        leaders = sum(report.replica.role == "leader" for report in serving)
        health = "healthy" if len(serving) == len(nodes) else f"{len(nodes) - len(serving)} not serving"
        if leaders < len(groups):
            health = f"{len(serving)} running, no leader"
        newest = max(reports, key=lambda report: (bool(report.machine), report.version))
        return f"{newest.machine} on {len(nodes)} node{'s' * (len(nodes) > 1)}, {health}"

    def __repr__(self) -> str:
        from rayraft.util.console import TextConsole

        table, notes = self._table_and_notes()
        output = io.StringIO()
        TextConsole(file=output, width=120, color_system=None, force_jupyter=False).print(table)
        lines = [*output.getvalue().splitlines(), *(line for note in notes for line in note.splitlines())]
        return "\n".join(printable(line.rstrip()) for line in lines if line.strip())

    def _repr_html_(self) -> str:
        from rich.markup import render

        def elements(tag: str, cells: Iterable[object]) -> str:
            return "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells)

        table, notes = self._table_and_notes()
        title = render(str(table.title), emoji=False)
        head = elements("th", (column.header for column in table.columns))
        rows = zip(*(column.cells for column in table.columns), strict=True)
        body = "".join(f"<tr>{elements('td', row)}</tr>" for row in rows)
        paragraphs = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
        return (  # the classes keep notebooks from typesetting text between dollar signs
            f'<div class="tex2jax_ignore mathjax_ignore"><table>{elements("caption", [title])}'
            f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>{paragraphs}</div>"
        )

"""`rayraft simulate` runs the simulator, and `rayraft check-history` checks histories for linearizability."""

import contextlib
import math
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from rayraft.cli.common import HELP_PANEL_TESTING, argument, command, flag, option, print_error, stderr_console
from rayraft.errors import BadHistory
from rayraft.ray.settings import MAX_NODES
from rayraft.util.console import make_console

if TYPE_CHECKING:
    from rayraft.lab.history import Limits, Verdict

_DEFAULT_INITIAL = object()  # None is a valid initial value


@command(
    HELP_PANEL_TESTING,
    exit_codes="0 if every run passed, 1 if any failed or did not finish, 2 on a usage error, 130 after Ctrl-C.",
)
def simulate(
    seeds: Annotated[
        int, option("N", "Number of runs. Each run has its own seed, which determines all its faults.", min=1)
    ] = 100,
    first: Annotated[int, option("SEED", "Seed of the first run.", "--from", min=0)] = 0,
    seed: Annotated[
        int | None, option("SEED", "Run only this seed, to reproduce a failure. Overrides --seeds and --from.", min=0)
    ] = None,
    trace: Annotated[bool, flag("--trace", help="With --seed, print every event in the run.")] = False,
    nodes: Annotated[
        int | None, option("N", "Nodes per group. Default: 3 or 5, depending on the seed.", min=1, max=MAX_NODES)
    ] = None,
    seconds: Annotated[
        float, option("SECONDS", "Simulated seconds of fault injection, followed by a recovery period.", min=0.1)
    ] = 20,
    core: Annotated[bool, flag("--core", help="Preset: one group with a key-value store in memory.")] = False,
    workers: Annotated[
        bool, flag("--workers", help="Preset: clients use locks, queues, watches and workflows, and crash.")
    ] = False,
    sharded: Annotated[bool, flag("--sharded", help="Preset: keys move between three shards.")] = False,
    archive: Annotated[
        bool, flag("--archive", help="Preset: an archive, a failing store and clusters that are lost.")
    ] = False,
    disk: Annotated[bool, flag("--disk", help="Preset: the store keeps its data in a DiskDict.")] = False,
    mixed: Annotated[
        bool, flag("--mixed", help="Let the seed add other features to a preset. Without one, it chooses them all.")
    ] = False,
    only: Annotated[
        str | None, option("NAMES", "Leave out all features and faults but these, separated by commas.")
    ] = None,
    jobs: Annotated[int | None, option("N", "Number of processes. Default: one per core.", min=1)] = None,
) -> None:
    """Test the node code against simulated networks, disks and clocks.

    Each seed combines random features and faults, and Raft's invariants are checked after every event. Prints totals,
    the pairs of features that were covered, and for each failed run what happened and the commands that replay it and
    its reduced form. Does not need a Ray cluster.
    """
    from rayraft.lab.simulation import campaign  # not needed by the other commands
    from rayraft.lab.simulation.features import INGREDIENTS

    if not math.isfinite(seconds):
        raise typer.BadParameter(f"must be a finite number, not {seconds}", param_hint="--seconds")
    if workers and (sharded or disk):
        raise typer.BadParameter(
            "cannot be combined with --sharded or --disk: a Coordinator is one group in memory", param_hint="--workers"
        )
    names = INGREDIENTS if only is None else tuple(name for name in only.split(",") if name != campaign.NOTHING)
    if unknown := [name for name in names if name not in INGREDIENTS]:
        raise typer.BadParameter(
            f"{unknown[0]!r} is not a feature or fault. Use {campaign.NOTHING}, or any of {', '.join(INGREDIENTS)}",
            param_hint="--only",
        )
    presets = {"core": core, "workers": workers, "sharded": sharded, "archive": archive, "disk": disk}
    setting = campaign.Setting(nodes, seconds, tuple(name for name in presets if presets[name]), mixed, names)
    if trace:
        if seed is None:
            raise typer.BadParameter("requires --seed to select the run to trace", param_hint="--trace")
        raise typer.Exit(campaign.print_trace(seed, setting))
    chosen = range(first, first + seeds) if seed is None else range(seed, seed + 1)
    totals = campaign.run_with_progress(chosen, setting, jobs, make_console(), stderr_console)
    raise typer.Exit(1 if totals.failures else 0)


@command(
    HELP_PANEL_TESTING,
    "check-history",
    "0 if all histories are linearizable, 1 if any is not, 2 if any is undecided or unreadable.",
)
def check_history(
    files: Annotated[
        list[Path],
        argument(
            "FILE",
            "A recorded history: Jepsen log, Jepsen EDN or rayraft JSON lines. The format is detected automatically.",
            exists=True,
            dir_okay=False,
        ),
    ],
    steps: Annotated[
        int | None, option("N", "Maximum search steps per key. A key that exceeds the limit is undecided.", min=1)
    ] = None,
    initial: Annotated[
        str | None,
        option(
            "VALUE",
            "Initial value of every key, in EDN: a number, a keyword or a string in double quotes. Default: nil, "
            "or the empty string in a string store.",
        ),
    ] = None,
) -> None:
    """Check recorded histories for linearizability.

    A history is linearizable if some sequential order of its calls explains every response and preserves the real-time
    order of calls that did not overlap. Prints one line per file and identifies any response that fits no such order.

    Supports registers (read, write and compare-and-swap) and key-value stores. Other Jepsen models are rejected.
    """
    from rayraft.lab.history import Limits, Verdict

    limits = Limits() if steps is None else Limits(max_transitions=steps)
    initial_value = _DEFAULT_INITIAL if initial is None else _parse_initial(initial)
    verdicts = {_check_history(path, limits, initial_value) for path in files}
    if verdicts != {Verdict.LINEARIZABLE}:
        raise typer.Exit(1 if Verdict.VIOLATED in verdicts else 2)


def _parse_initial(text: str) -> Any:
    from rayraft.lab.history.edn import Parser, Symbol

    with contextlib.suppress(ValueError):
        (value,) = Parser(text).values()
        if not isinstance(value, Symbol) or value.text.startswith(":"):  # a bare word is a string without its quotes
            return value
    raise typer.BadParameter(
        f"{text!r} is not a single EDN value: use a value such as 0, nil, :empty or '\"text\"'", param_hint="--initial"
    )


def _check_history(path: Path, limits: Limits, initial: Any) -> Verdict | None:
    """Print and return the verdict for one file, or None if the file cannot be read."""
    from rayraft.lab.history import Verdict, check
    from rayraft.lab.history.formats import read
    from rayraft.lab.history.models import with_initial

    begin = time.perf_counter()
    try:
        model, history = read(path)
        report = check(history, model if initial is _DEFAULT_INITIAL else with_initial(model, initial), limits)
    except (BadHistory, OSError) as error:
        print_error(str(error))
        return None
    style = {Verdict.LINEARIZABLE: "green", Verdict.VIOLATED: "bold red"}.get(report.verdict, "yellow")
    summary = Text.assemble(
        _encodable(f"{path}: linearizable: "),
        (report.verdict.value, style),
        f" ({model.name}, {report.operations:,} operations, {report.keys:,} keys, {time.perf_counter() - begin:.2f} s)",
    )
    out = make_console()
    out.print(summary, soft_wrap=True)
    if explanation := report.explain():
        out.print(Text(_encodable(explanation)), soft_wrap=True)
    return report.verdict


def _encodable(text: str) -> str:
    """Escape the characters that stdout cannot encode, for example under an ASCII locale."""
    encoding = sys.stdout.encoding or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)

"""The `rayraft.benchmark` entry point. Its dependencies are imported lazily to keep `import rayraft` fast."""

from typing import TYPE_CHECKING, Any, Final

from rayraft.util.parameters import Duration, normalize_arguments, to_seconds
from rayraft.util.portability import reject_on_windows

if TYPE_CHECKING:
    from rayraft.bench.report.report import Report


class _Default(int):
    """A default that can be told from the same number given by the caller."""


_DEFAULT_SECONDS: Final = _Default(8)


@normalize_arguments
def benchmark(
    *what: Any,
    arguments: Any = (),
    seconds: Duration = _DEFAULT_SECONDS,
    repeats: int = 1,
    address: str | None = None,
    **options: Any,
) -> "Report":  # noqa: UP037 (`inspect.signature` would evaluate a bare name)
    """Benchmark your own object, or rayraft itself, and display the progress.

    ```python
    rayraft.benchmark(bank.deposit, arguments=lambda number: (f"account {number % 1000}", 5))
    rayraft.benchmark("sequential", "peers")
    ```

    The result renders as tables and plots in a notebook, and as tables when printed. ``result.rows()`` returns all
    metrics for pandas, ``result.save(path)`` writes them to a file, and ``result.compare(earlier)`` shows what changed.

    Args:
        what: Methods of a handle, such as ``bank.deposit``, or names of `rayraft bench` sections, such as
            ``"sequential"``, ``"peers"`` or ``"failover"``. Method calls are real and modify the object. Each section
            starts its own group. If omitted, the default sections run.
        arguments: The arguments for the methods: a tuple, or a function that builds one from the call's sequence
            number. Use a dictionary for per-method arguments: ``{"deposit": …, "balance": …}``. Arguments
            are built before timing starts, so building them never counts as latency.
        seconds: The duration of each measurement. For a method, it is divided evenly among the five loads. The
            ``"sequential"`` section makes a fixed number of calls unless you pass it.
        repeats: How many times to repeat the whole benchmark. The result reports medians. Use 4 or more to compare two
            results.
        address: The Ray cluster to run on, unless this process is already connected to one. Defaults to RAY_ADDRESS,
            then a new local cluster.
        options: Any other `rayraft bench` option, such as ``callers=16``, ``nodes=(3, 5, 7)``, ``rate=1000``
            or ``csv="out.csv"``. Pass YCSB's ``-p`` options as ``properties={"recordcount": 1000}``. A list
            option also takes a single value. The result warns about each option that a section ignores.

    Raises:
        BadConfiguration: A section or option is unknown, or an option's value is invalid.
    """
    reject_on_windows("rayraft.benchmark")
    from rayraft.bench.notebook import run_benchmark

    if "warmup" in options:
        options["warmup"] = to_seconds(options["warmup"])
    if seconds is not _DEFAULT_SECONDS:
        options["seconds"] = seconds
    if not isinstance(arguments, tuple) or arguments:
        options["arguments"] = (None,) if arguments is None else arguments
    return run_benchmark(what, {"repeats": repeats, "address": address, **options})

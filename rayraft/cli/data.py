"""Data commands: `get`, `put`, `delete` and `scan` for a KeyValue, and `call` for any object."""

import contextlib
import enum
import json
import os
import shlex
import sys
from collections.abc import Iterator
from typing import Annotated, Any, Final, NoReturn

from rayraft.cli.common import HELP_PANEL_DATA, JsonFlag, add_cwd_to_path, argument, command, echo, fail, flag, option
from rayraft.cli.connection import Target, connected
from rayraft.cli.durable_actors import delete_actor
from rayraft.cli.json_output import format_json
from rayraft.cli.stdout import print_data
from rayraft.client.config import check_timeout
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle, group_of
from rayraft.client.method_names import get_method
from rayraft.client.results import unlogged
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.sharding.handle import ShardedHandle
from rayraft.util.text import counted

SCAN_PAGE_SIZE: Final = 256

KeyArgument = Annotated[str, argument("KEY", "The key.")]
CallTimeoutOption = Annotated[float, option("SECONDS", "Timeout for each request.")]
FencingTokenOption = Annotated[
    str | None,
    option("TOKEN", "Fencing token, usually $RAYRAFT_FENCE. The call fails if a later lock holder has written."),
]


class ValueType(enum.StrEnum):
    TEXT = "text"
    JSON = "json"
    BYTES = "bytes"


@contextlib.contextmanager
def _connected_handle(target: Target, timeout: float, fence: str | None = None) -> Iterator[Handle]:
    check_timeout(timeout)
    with connected(target, timeout) as handle:
        add_cwd_to_path()  # results may be instances of the user's classes
        yield handle if fence is None else handle.options(fence=fence)


def _method_names(handle: Handle) -> list[str]:
    return sorted(group_of(handle).commands | group_of(handle).queries)


def _require_key_value_store(handle: Handle) -> None:
    if not {"get_many", "put", "delete", "scan"}.issubset(_method_names(handle)):
        raise BadConfiguration(
            f"{handle.name!r} is not a rayraft.KeyValue: use `rayraft call {handle.name} METHOD` with one of "
            f"{', '.join(_method_names(handle))}"
        )


def _invoke_method(handle: Handle, method: str, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method and report any exception it raises as a one-line error."""
    try:
        return get_method(handle, method)(*args, **kwargs)
    except RayraftError:
        raise
    except Exception as error:
        fail(f"{method} raised {type(error).__name__}: {error}")


@command(HELP_PANEL_DATA, exit_codes="0 if the key exists, 1 if it does not or the request failed, 2 on a usage error.")
def get(
    target: Target,
    key: KeyArgument,
    no_newline: Annotated[bool, flag("--no-newline", "-n", help="Do not print a trailing newline.")] = False,
    as_json: JsonFlag = False,
    timeout: CallTimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Print the value of a key in a KeyValue.

    Strings and bytes are printed as they are, other values as their Python repr.
    """
    with _connected_handle(target, timeout) as handle:
        _require_key_value_store(handle)
        values = _invoke_method(handle, "get_many", [key])  # unlike `get`, distinguishes a missing key from None
    if key not in values:
        fail(f"{handle.name!r} has no key {key!r}")
    output = format_json({"key": key, "value": values[key]}) if as_json else format_raw(values[key])
    print_data(output, newline=not no_newline)


@command(HELP_PANEL_DATA)
def put(
    target: Target,
    key: KeyArgument,
    value: Annotated[str | None, argument("VALUE", "The value. Default: read from standard input.")] = None,
    value_type: Annotated[
        ValueType, option("TYPE", "How to parse VALUE: text, json or bytes.", "--type")
    ] = ValueType.TEXT,
    ttl: Annotated[float | None, option("SECONDS", "Expire the key after this many seconds.")] = None,
    fence: FencingTokenOption = None,
    as_json: JsonFlag = False,
    timeout: CallTimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Set a key in a KeyValue.

    The value is stored as a string by default. Use --type json for a number, list or dict. Put -- before a key or value
    that starts with a dash.
    """
    if ttl is not None and not 0 < ttl < float("inf"):
        raise BadConfiguration(f"--ttl must be a positive number of seconds, not {ttl:g}")
    parsed = _parse_value(sys.stdin.buffer.read() if value is None else os.fsencode(value), value_type)
    with _connected_handle(target, timeout, fence) as handle:
        _require_key_value_store(handle)
        _invoke_method(handle, "put", key, parsed, **({} if ttl is None else {"ttl": ttl}))
    print_data(format_json({"key": key}) if as_json else "OK")


def _parse_value(data: bytes, value_type: ValueType) -> Any:
    if value_type is ValueType.BYTES:
        return data
    try:
        return parse_json(data) if value_type is ValueType.JSON else data.decode()
    except UnicodeDecodeError as error:
        raise BadConfiguration(f"the value is not UTF-8 ({error}): use --type bytes for binary data") from None
    except ValueError as error:
        raise BadConfiguration(f"the value is not valid JSON ({error}): use --type text for a string") from None


@command(HELP_PANEL_DATA)
def delete(
    target: Target,
    key: KeyArgument,
    prefix: Annotated[bool, flag("--prefix", help="Delete every key that starts with KEY. Not atomic.")] = False,
    actor: Annotated[bool, flag("--actor", help="Delete the state of the durable actor whose name is KEY.")] = False,
    fence: FencingTokenOption = None,
    as_json: JsonFlag = False,
    timeout: CallTimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Delete a key, or a durable actor's state, from a KeyValue.

    Prints the number of deleted keys or states. A missing key is not an error, but an unknown actor is. A running actor
    whose state is deleted answers no more calls.
    """
    if prefix and actor:
        raise BadConfiguration("--prefix and --actor give KEY different meanings: use one of them")
    if prefix and not key:  # usually an unset shell variable
        raise BadConfiguration("--prefix with an empty KEY would delete every key: give at least one character")
    with _connected_handle(target, timeout, fence) as handle:
        _require_key_value_store(handle)
        if actor:
            deleted = delete_actor(handle, key)
        elif prefix:
            deleted = _delete_prefix(handle, key)
        else:
            deleted = int(_invoke_method(handle, "delete", key))
    print_data(format_json({"deleted": deleted}) if as_json else str(deleted))


def _delete_prefix(handle: Handle, prefix: str) -> int:
    deleted = 0
    for page in _scan_pages(handle, prefix, None, SCAN_PAGE_SIZE, None):
        in_flight = [unlogged(handle.delete.remote(key)) for key, _ in page]
        deleted += sum(result.result() for result in in_flight)
    return deleted


@command(HELP_PANEL_DATA)
def scan(
    target: Target,
    prefix: Annotated[str, argument("PREFIX", "Only list keys with this prefix. Default: all keys.")] = "",
    start: Annotated[str | None, option("KEY", "Start after this key.")] = None,
    limit: Annotated[int | None, option("N", "Stop after N keys. Default: no limit.", min=1)] = None,
    keys_only: Annotated[bool, flag("--keys-only", help="Print keys without values.")] = False,
    page_size: Annotated[
        int, option("N", "Keys per request. Lower it for multi-megabyte values.", min=1)
    ] = SCAN_PAGE_SIZE,
    as_json: JsonFlag = False,
    timeout: CallTimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """List the keys and values of a KeyValue in key order.

    Each line holds a tab-separated key and value, or one object with --json. Keys are read page by page, so the output
    is not a consistent snapshot. If --limit truncates the output, a hint on standard error shows how to continue.
    """
    with _connected_handle(target, timeout) as handle:
        _require_key_value_store(handle)
        printed = 0
        for page in _scan_pages(handle, prefix, start, page_size, limit):
            print_data("\n".join(_format_item(key, value, keys_only=keys_only, as_json=as_json) for key, value in page))
            printed, start = printed + len(page), page[-1][0]
        if printed == limit and _invoke_method(handle, "scan", prefix, 1, start):
            resume = shlex.quote(f"--start={start}")
            echo(f"stopped after {counted(printed, 'key')}, but there are more: continue with {resume}", err=True)


def _scan_pages(
    handle: Handle, prefix: str, start: str | None, size: int, limit: int | None
) -> Iterator[list[tuple[str, Any]]]:
    """Yield up to ``limit`` items in pages. Only an empty page ends the scan: a subclass may return short ones."""
    left = sys.maxsize if limit is None else limit
    while left > 0 and (page := _invoke_method(handle, "scan", prefix, min(size, left), start)):
        yield page
        left, start = left - len(page), page[-1][0]


def _format_item(key: str, value: Any, *, keys_only: bool, as_json: bool) -> str:
    fields = {"key": key} if keys_only else {"key": key, "value": value}
    return format_json(fields) if as_json else "\t".join(map(format_cell, fields.values()))


@command(HELP_PANEL_DATA, exit_codes="0 on success, 1 if the method raised or the request failed, 2 on a usage error.")
def call(
    target: Target,
    method: Annotated[str, argument("METHOD", "A command or query of the object, even one such as close or __len__.")],
    arguments: Annotated[list[str] | None, argument("ARGS", "Positional arguments.")] = None,
    keywords: Annotated[
        list[str] | None, option("NAME=ARG", "A keyword argument. Repeatable.", "--kwarg", "-k")
    ] = None,
    chunked: Annotated[
        bool,
        flag(
            "--chunked",
            help="Split a command whose keys span shards into one call per shard. The command is then not atomic.",
        ),
    ] = False,
    fence: FencingTokenOption = None,
    as_json: JsonFlag = False,
    timeout: CallTimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Call a method on any object and print the result.

    Arguments are parsed as JSON if possible, and otherwise passed as strings: 7 is a number, while '"7"' and seven are
    strings. Put -- before an argument that starts with a dash. A result of None prints nothing, or null with --json.
    """
    args, kwargs = map(parse_argument, arguments or ()), _parse_keyword_arguments(keywords or [])
    with _connected_handle(target, timeout, fence) as handle:
        if method not in _method_names(handle):
            raise BadConfiguration(
                f"{handle.name!r} has no method {method!r}: use one of {', '.join(_method_names(handle))}"
            )
        if chunked and isinstance(handle, ShardedHandle):
            handle = handle.options(chunked=True)
        result = _invoke_method(handle, method, *args, **kwargs)
    if as_json:
        print_data(format_json(result))
    elif result is not None:
        print_data(format_raw(result))


def _parse_keyword_arguments(keywords: list[str]) -> dict[str, Any]:
    kwargs: dict[str, Any] = {}
    for keyword in keywords:
        name, equals, text = keyword.partition("=")
        if not (equals and name.isidentifier()):
            raise BadConfiguration(f"--kwarg must be NAME=ARG, such as limit=10, not {keyword!r}")
        if name in kwargs:
            raise BadConfiguration(f"--kwarg {name} was given twice: pass each name only once")
        kwargs[name] = parse_argument(text)
    return kwargs


# --- parsing arguments and formatting values --------------------------------------------------------------------------


def parse_json(text: str | bytes) -> Any:
    """Parse strict JSON, which does not allow NaN or Infinity. Raises ValueError."""
    return json.loads(text, parse_constant=_reject_nan_and_infinity)


def _reject_nan_and_infinity(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


def parse_argument(text: str) -> Any:
    """Parse ``text`` as JSON if possible, and otherwise return it unchanged."""
    try:
        return parse_json(text)
    except ValueError:
        return text


def format_raw(value: Any) -> bytes:
    """Format a standalone value: strings and bytes verbatim, anything else as its `repr`."""
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    text = value if isinstance(value, str) else repr(value)
    try:
        return text.encode(errors="surrogateescape")  # restores the bytes of an argument that was not UTF-8
    except UnicodeEncodeError:
        return text.encode(errors="backslashreplace")


def format_cell(value: Any) -> str:
    """Format a key or a value without tabs or line breaks."""
    text = value if isinstance(value, str) else repr(value)
    return text if text.isprintable() else repr(text)

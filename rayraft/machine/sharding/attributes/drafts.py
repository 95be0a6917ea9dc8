"""Write the code that the refusal of a reshard proposes. The user reviews it, and no decision depends on it."""

import ast
import inspect
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Mapping, MutableMapping
from contextlib import suppress
from itertools import islice
from numbers import Number
from typing import Any, Final

import msgspec

from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.instance import Instance
from rayraft.machine.sharding.attributes.changes import MERGE_HOOK, SPLIT_HOOK, AttributeChanges
from rayraft.machine.sharding.attributes.copies import MISSING
from rayraft.machine.sharding.moves.partitions import NO_SLOT, containers_of, slot_for_row

RETRY_ADVICE: Final = "Then upgrade the object and reshard again"
_SAMPLED_KEYS: Final = 100
_MAX_LITERAL_CHARS: Final = 80
_SETTING_COMMENT: Final = "  # as a setting: new shards copy it"
_PER_SHARD_COMMENT: Final = "  # as a counter or a cache: new shards start afresh"


class Draft(msgspec.Struct, frozen=True):
    """The source for one attribute, both as a setting and as the state of one shard."""

    current: str  # an expression for its value
    fresh: str = ""  # one for its value in a new shard; empty if there is no obvious one
    merge: tuple[str, ...] = ()  # the statements that add the value of ``other``
    is_per_shard: bool = False  # which of the two to propose
    has_keys: bool = False  # whether its entries could belong to keys
    has_row_keys: bool = False  # whether some have the key of a row, so that it probably belongs in `by_key`


def draft_for(instance: Instance, changes: AttributeChanges, name: str) -> Draft:
    value = changes.saved[name]
    initial = changes.initial.values.get(name, MISSING)
    current = f"self.{name}"
    merge = _merge_statements(name, value)
    if initial is MISSING:  # a shard may not have created it yet
        fresh = _literal(type(value)()) if type(value) in (int, float, list, dict, set) else ""
        current = f'getattr(self, "{name}", {fresh or None})'
        merge = (f"self.{name} = {current}", f'other.{name} = getattr(other, "{name}", {fresh or None})', *merge)
    else:
        fresh = _fresh_expression(name, initial, value)
    is_per_shard = bool(fresh) and not _is_mentioned_by_broadcast(instance, name)
    keys = _sampled_keys(value)
    has_row_keys = any(key in rows for rows in containers_of(instance.obj).values() for key in keys)
    return Draft(current, fresh, merge, is_per_shard, bool(keys), has_row_keys)


def advice(drafts: Mapping[str, Draft], by_key: Collection[str], hooks: Collection[str]) -> str:
    """Return what to add to a class that has these `by_key` attributes and ``hooks``."""
    keyed = [name for name, draft in drafts.items() if draft.has_row_keys]
    others = {name: draft for name, draft in drafts.items() if name not in keyed}
    parts = []
    if keyed:
        names = ", ".join(f'"{name}"' for name in (*by_key, *keyed))
        parts.append(
            f"Some keys in {', '.join(keyed)} are also keys of rows. If each entry belongs to the calls with its key, "
            f"declare the class with\n\n@rayraft.by_key({names})\n\n"
            "If calls with other keys use the entries too, as with counts by category, a cache or a setting, give new "
            f"shards their value in {SPLIT_HOOK} instead, and combine two values in {MERGE_HOOK}."
        )
    if others:
        statements = [line for draft in others.values() if draft.is_per_shard for line in draft.merge]
        parts.append(_split_advice(others, has_hook=SPLIT_HOOK in hooks))
        parts.append(merge_advice(statements, has_hook=MERGE_HOOK in hooks))
        parts.append(
            "Check each line: a setting is copied and needs no merge, and a counter starts empty and is added up. "
            "Entries per key and ID sequences belong in `by_key`, and an amount such as a budget must not be copied."
        )
    parts.append(RETRY_ADVICE)
    return "\n".join(filter(None, parts))


def _split_advice(drafts: Mapping[str, Draft], *, has_hook: bool) -> str:
    entries = ""
    for name, draft in drafts.items():
        source, comment = (draft.fresh, _PER_SHARD_COMMENT) if draft.is_per_shard else (draft.current, _SETTING_COMMENT)
        if draft.has_keys and draft.is_per_shard:
            entries += f"            # If the keys of {name} are those of calls, list it in by_key instead.\n"
        entries += f'            "{name}": {source},{comment}\n'
    if has_hook:
        return f"Make sure that the dict of {SPLIT_HOOK} has these entries:\n\n{entries}"
    return f"Add this to the class:\n\n    def {SPLIT_HOOK}(self):\n        return {{\n{entries}        }}\n"


def merge_advice(statements: Collection[str], *, has_hook: bool) -> str:
    body = "".join(f"        {line}\n" for line in statements)
    if has_hook:
        return body and f"Make sure that {MERGE_HOOK} does this:\n\n{body}"
    body = body or "        pass  # the remaining shard keeps its own values\n"
    return f"To remove shards, the class needs this:\n\n    def {MERGE_HOOK}(self, other):\n{body}"


def _fresh_expression(name: str, initial: Any, value: Any) -> str:
    """Return the source of an initial value that is zero or empty, and so does not count twice if it is repeated."""
    try:
        is_empty = not any(initial.values()) if isinstance(initial, dict) else not initial
    except Exception:  # an array has no truth value
        return ""
    if not is_empty:
        return ""
    if literal := _literal(initial):
        return literal
    if type(initial) is not type(value):
        return ""
    if isinstance(value, defaultdict):
        return f"type(self.{name})(self.{name}.default_factory)"
    if isinstance(value, deque):
        return f"type(self.{name})(maxlen=self.{name}.maxlen)"
    return f"type(self.{name})()" if isinstance(value, (Number, Collection)) else ""


def _literal(value: Any) -> str:
    with suppress(Exception):
        source = repr(value)
        if len(source) <= _MAX_LITERAL_CHARS and type(ast.literal_eval(source)) is type(value):
            return source
    return ""


def _merge_statements(name: str, value: Any) -> tuple[str, ...]:
    own, other = f"self.{name}", f"other.{name}"
    if isinstance(value, (set, Counter)):
        return (f"{own}.update({other})",)
    if _is_additive(value):
        return (f"{own} += {other}",)
    if not isinstance(value, MutableMapping):
        return (f"pass  # {other} is discarded, unless you combine it with {own} here",)
    if not all(map(_is_additive, islice(value.values(), _SAMPLED_KEYS))):
        return (f"{own}.update({other})",)
    return f"for key, value in {other}.items():", f"    {own}[key] = {own}[key] + value if key in {own} else value"


def _is_additive(value: Any) -> bool:
    return isinstance(value, (Number, list, deque)) and not isinstance(value, bool)


def _is_mentioned_by_broadcast(instance: Instance, name: str) -> bool:
    """Return whether a command to all shards has the name in it, as the setter of a setting does."""
    for method, route in instance.routes.items():
        if instance.marks[method].is_command and not (route.key or route.keys):
            code = getattr(inspect.unwrap(getattr(instance.cls, method)), "__code__", None)
            if code is not None and name in code.co_names:
                return True
    return False


def _sampled_keys(value: Any) -> list[Any]:
    """Return the keys to which some entries would belong, or none if `by_key` could not list the value."""
    keys = [*islice(value, _SAMPLED_KEYS)] if isinstance(value, (dict, set, DiskDict)) else []
    if NO_SLOT in map(slot_for_row, keys):
        return []
    return [key[0] if isinstance(key, tuple) else key for key in keys]

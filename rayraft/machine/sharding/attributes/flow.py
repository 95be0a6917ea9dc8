"""Find out from bytecode what an attribute's value affects. This tells a counter from a sequence number."""

from __future__ import annotations

import dis
import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from types import CodeType
from typing import Final, NamedTuple

from rayraft.machine.code.functions import functions_for_attribute
from rayraft.machine.sharding.attributes.access import DYNAMIC_NAMES, is_mutated, loads_self, stores_on_self

OUTCOME: Final = "<outcome>"  # a result, an exception, an argument of another method, or whether an entry is removed
_BRANCHES: Final = ("POP_JUMP", "FOR_ITER")
_EXITS: Final = ("RETURN_VALUE", "RETURN_CONST", "RAISE", "YIELD")
_ENDS: Final = ("STORE_", "DELETE_", "POP_TOP", *_BRANCHES, *_EXITS)
_REMOVALS: Final = frozenset({"remove", "discard", "pop", "difference_update"})
_EVERY_ATTRIBUTE: Final = "<every attribute>"  # read by a statement that looks one up by a computed name
_SERVICES: Final = frozenset({"emit", "after", "on_process_exit"})  # rayraft's functions with a visible effect
_LOOKUPS: Final = ("BINARY_SUBSCR", "COPY", "DUP_TOP_TWO")  # the last two begin an augmented assignment
_LOGGING: Final = frozenset({"print", "debug", "info", "warning", "error", "exception"})
_GUARDS: Final = frozenset({"get", "setdefault"})


class Callees(NamedTuple):
    """The names of the functions that affect their caller in another way than by a return value."""

    with_side_exit: set[str]
    mutating: set[str]


@dataclass
class _Statement:
    """The instructions up to one that consumes a value. Names are attributes of ``self``, or ``scope.variable``."""

    steps: list[dis.Instruction]
    reads: set[str]
    writes: set[str]


class DataFlow:
    """The data and control dependencies in some methods, regardless of the order of their statements."""

    def __init__(
        self,
        cls: type,
        codes: Iterable[CodeType],
        callees: Callees | None = None,
        *,
        with_branches: bool = True,
        self_escapes: bool = False,
    ) -> None:
        """If ``self_escapes``, any variable may be the object."""
        self._cls, self._callees, self._self_escapes = cls, callees or Callees(set(), set()), self_escapes
        self._edges: defaultdict[str, set[str]] = defaultdict(set)
        self.has_side_exit = False  # whether any code raises, removes an entry, or calls one of `_SERVICES`
        self.mutates_arguments = False
        self.unguarded_lookups: set[str] = set()  # attributes that are indexed without a check for the key
        for code in codes:
            statements = list(self._statements(code))
            self.unguarded_lookups |= _unguarded_lookups(statements)
            for position, statement in enumerate(statements):
                controlled = _controlled_by(statement.steps[-1], statements[position + 1 :]) if with_branches else []
                for name in statement.reads:
                    self._edges[name].update(statement.writes, *(each.writes for each in controlled))

    def affected_by(self, *names: str) -> set[str]:
        found: set[str] = set()
        pending = [*names, _EVERY_ATTRIBUTE]
        while pending:
            new = self._edges[pending.pop()] - found
            found |= new
            pending += new
        return found

    def _statements(self, code: CodeType) -> Iterator[_Statement]:
        steps, start = list(instructions(code)), 0
        origins: defaultdict[str, set[str]] = defaultdict(set)  # what a variable may be a part of
        reads: set[str] = set()
        arguments = {f"{'' if name in code.co_cellvars else id(code)}.{name}" for name in _parameters(code)}
        for end, last in enumerate(steps):
            if not last.opname.startswith(_ENDS):
                continue
            own, start = steps[start : end + 1], end + 1
            loaded = {at: name for at in range(len(own)) if (name := _loaded_name(code, own, at))}
            is_bare_store = last.opname.startswith("STORE_") and all(map(loads_self, own[:-1]))
            reads = reads if is_bare_store else {*loaded.values()}  # a loop variable, or one of several targets
            names = {step.argval for step in own if step.opname in ("LOAD_GLOBAL", "LOAD_DEREF") or is_attribute(step)}
            if self._self_escapes:
                reads = reads | _indirect_reads(own, names)
            writes = {name for at, name in loaded.items() if is_mutated([*own[at + 1 :], last])}
            if last.opname == "POP_TOP" and not writes and names.isdisjoint(_LOGGING):
                writes.update([*loaded.values()][:1])  # a call may change its receiver or its first argument
            if names & self._callees.mutating:
                writes.update(name for name in reads if "." not in name or origins[name])
            writes = writes.union(*(origins[name] for name in writes))
            if not arguments.isdisjoint(writes):
                self.mutates_arguments = True
                if self._self_escapes and "self" not in (*code.co_varnames, *code.co_freevars):
                    writes.add(OUTCOME)  # the argument may be the object
            if last.opname in ("STORE_FAST", "STORE_DEREF"):
                writes.add(variable := _variable(code, last))
                for first in [*loaded.values()][:1] or reads:
                    origins[variable] |= {first, *origins[first]}
            elif last.opname == "STORE_ATTR" and stores_on_self(steps, end):
                writes.add(last.argval)
            has_side_exit = last.opname.startswith("RAISE") or bool(names & (_SERVICES | self._callees.with_side_exit))
            has_side_exit |= _removes_entry(own, reads) or _calls_variable(own)
            self.has_side_exit |= has_side_exit
            if has_side_exit or self._affects_outcome(own, reads):
                writes.add(OUTCOME)
            yield _Statement(own, reads, writes)

    def _affects_outcome(self, steps: list[dis.Instruction], reads: set[str]) -> bool:
        last = steps[-1].opname
        if last.startswith(_EXITS):
            return any(step.argval is not None for step in steps[-2:]) or bool(reads)
        for position, step in enumerate(steps):
            if is_attribute(step) and any(functions_for_attribute(self._cls, step.argval)):
                return position == 1 and loads_self(steps[0])
        return False


def _calls_variable(steps: list[dis.Instruction]) -> bool:
    """Return whether a statement only calls the function in a local variable, which may be any function."""
    first = next(step for step in steps if step.opname != "PUSH_NULL")
    if not first.opname.startswith("LOAD_FAST") or steps[-1].opname != "POP_TOP" or "CALL" not in steps[-2].opname:
        return False
    return not is_attribute(steps[steps.index(first) + 1]) and not any(
        is_attribute(step) and owner.opname.startswith("BINARY_") for owner, step in pairwise(steps)
    )


def _removes_entry(steps: list[dis.Instruction], reads: set[str]) -> bool:
    methods = {step.argval for step in steps if is_attribute(step)}
    is_removal = steps[-1].opname == "DELETE_SUBSCR" or bool(methods & _REMOVALS)
    return is_removal and any("." in name for name in reads)


def _parameters(code: CodeType) -> set[str]:
    names, star, double_star = inspect.getargs(code)
    return {name for name in (*names, star, double_star) if name not in (None, "self")}


def _indirect_reads(steps: list[dis.Instruction], names: set[str]) -> set[str]:
    """Return the attributes that a statement may read through another variable than ``self``, or dynamically."""
    reads = {step.argval for owner, step in pairwise(steps) if is_variable(owner) and is_attribute(step)}
    for position, step in enumerate(steps):
        if loads_self(step) and names & DYNAMIC_NAMES:
            following = steps[position + 1]
            if following.opname == "LOAD_CONST":
                reads.add(str(following.argval))
            elif not is_attribute(following) or following.argval in DYNAMIC_NAMES:
                reads.add(_EVERY_ATTRIBUTE)
    return reads


def _unguarded_lookups(statements: list[_Statement]) -> set[str]:
    """Return the attributes in which a function looks up a variable's value, and so may raise KeyError."""
    indexed, guarded = set[str](), set[str]()
    for steps in (statement.steps for statement in statements):
        for position, (step, first) in enumerate(pairwise(steps)):
            second = steps[min(position + 2, len(steps) - 1)]
            if not is_attribute(step):
                continue
            is_write = is_variable(first) and second.opname == "STORE_SUBSCR"
            if is_write or first.opname == "CONTAINS_OP" or (is_attribute(first) and first.argval in _GUARDS):
                guarded.add(step.argval)
            elif is_variable(first) and (second.opname in _LOOKUPS or second.argrepr == "[]"):
                indexed.add(step.argval)
    return indexed - guarded


def is_variable(step: dis.Instruction) -> bool:
    return step.opname.startswith(("LOAD_FAST", "LOAD_DEREF"))


def is_attribute(step: dis.Instruction) -> bool:
    return step.opname in ("LOAD_ATTR", "LOAD_METHOD")


def instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions, and split those that access two variables since Python 3.13."""
    for step in dis.get_instructions(code):
        if "FAST" in step.opname and type(step.argval) is tuple:
            verbs = [word for word in step.opname.split("_") if word in ("LOAD", "STORE")]
            for verb, name in zip(verbs, step.argval, strict=True):
                yield step._replace(opname=f"{verb}_FAST", opcode=dis.opmap[f"{verb}_FAST"], argval=name)
        elif step.opname not in ("EXTENDED_ARG", "RESUME", "NOP", "NOT_TAKEN"):
            yield step


def _variable(code: CodeType, step: dis.Instruction) -> str:
    is_shared = step.argval in (*code.co_cellvars, *code.co_freevars)
    return f"{'' if is_shared else id(code)}.{step.argval}"


def _loaded_name(code: CodeType, steps: list[dis.Instruction], position: int) -> str:
    step = steps[position]
    if is_variable(step):
        return "" if loads_self(step) else _variable(code, step)
    if is_attribute(step):
        before = [each for each in steps[:position] if each.opname not in ("COPY", "DUP_TOP")]
        return step.argval if before and loads_self(before[-1]) else ""
    return ""


def _controlled_by(branch: dis.Instruction, following: list[_Statement]) -> list[_Statement]:
    """Return the statements that may run or not, depending on ``branch``."""
    if not branch.opname.startswith(_BRANCHES):
        return []
    steps = [step for statement in following for step in statement.steps]
    end = branch.argval  # the offset at which the branch's two paths meet again
    for step in steps:
        if step.offset >= end:
            break
        if step.opname.startswith(_EXITS):  # one path leaves the function, so all the rest depends on the branch
            return following
        if "JUMP" in step.opname:  # over an ``else`` block, or the rest of a loop's body
            end = max(end, _end_of_jump(step, steps))
    return [each for each in following if each.steps[-1].offset < end or _is_entered(each, end)]


def _end_of_jump(jump: dis.Instruction, steps: list[dis.Instruction]) -> int:
    """Return the offset up to which a jump skips code.

    A ``continue`` jumps backward, and skips everything up to the last such jump, which ends the loop's body.
    """
    target: int = jump.argval
    same_jumps = [step.offset for step in steps if step.opname == jump.opname and step.argval == target]
    return max(target, *same_jumps)


def _is_entered(statement: _Statement, end: int) -> bool:
    """Return whether it loads something before the offset ``end``, as the arms of a conditional expression do."""
    return any(step.offset < end and step.opname.startswith("LOAD") for step in statement.steps)

"""Unpickle a call with chosen classes in place of its script classes, and record how the call defines them."""

import io
import pickle
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar, get_origin

from rayraft.machine.code.canonical import set_class_state
from rayraft.machine.code.class_parts import PickledClass, is_by_value
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.pickling.unpickling import ClassMappingUnpickler, Skeleton, open_call

_SUBCLASS_HOOK = "__init_subclass__"


class ArgumentUnpickler(ClassMappingUnpickler):
    """Never changes an existing class. ``classes`` has those that ``names`` lacks, by their ID in the pickle.

    ``choose`` returns the class for such an ID, or None to build one under ``new_id(ID)``. IDs that have equal
    ``identities`` share one class.
    """

    records_imports = True

    def __init__(
        self,
        data: bytes | memoryview,
        names: Mapping[ModuleAndName, type],
        choose: Callable[[str], type | None],
        new_id: Callable[[str], str] = str,
        identities: Mapping[str, Hashable] = {},
        keeps_memo: bool = False,
    ) -> None:
        super().__init__(open_call(data), names.get)
        self._data, self._choose, self._new_id, self._identities = data, choose, new_id, identities
        self._keeps_memo = keeps_memo
        self._names = names
        self.classes: dict[str, PickledClass] = {}
        self._built: dict[Hashable, type] = {}
        self._awaiting_state: dict[int, list[str]] = {}  # the IDs for each class, innermost last
        self._memo_copy: dict[int, Any] = {}

    def _load_value(self) -> Any:
        value = super()._load_value()
        if self._keeps_memo:
            self._memo_copy = self.memo.copy()
        return self._with_objects(value, self._data, self._names, self.memo)

    def memo_positions(self, pairs: Iterable[tuple[Any, Any]]) -> dict[int, Any]:
        """Return the second object of each pair, under the position that the first had in the pickle's memo."""
        replacements = {id(loaded): replacement for loaded, replacement in pairs}
        memo = self._memo_copy if replacements else {}
        return {position: replacements[id(obj)] for position, obj in memo.items() if id(obj) in replacements}

    def load_replacing(self, replacements: Mapping[int, Any]) -> Any:
        """Load the pickle with other objects at some `memo_positions`."""
        if not replacements:
            return self.load()
        unpickler = _ReplacingUnpickler(self._data, self.find_class, replacements)
        value = unpickler.load()
        return self._with_objects(value, self._data, self._names, unpickler.memo)

    def _create_class(self, skeleton: Skeleton) -> Any:
        class_id = skeleton.class_id
        if class_id not in self.classes:  # a class that its own base refers to is in the pickle twice
            chosen = self._choose(class_id)
            self.classes[class_id] = PickledClass(self._build(skeleton) if chosen is None else chosen, {})
        cls = self.classes[class_id].cls
        self._awaiting_state.setdefault(id(cls), []).append(class_id)
        return cls

    def _build(self, skeleton: Skeleton) -> type:
        identity = self._identities.get(skeleton.class_id, skeleton.class_id)
        if identity not in self._built:
            with _without_subclass_hooks(skeleton.bases):
                cls = self._built[identity] = skeleton.make(self._new_id(skeleton.class_id), skeleton.extra)
            self._incomplete[id(cls)] = skeleton.name
        return self._built[identity]

    def _set_class_state(self, cls: type, state: Any) -> type:
        if class_ids := self._awaiting_state.get(id(cls)):
            self.classes[class_ids.pop()].attributes.update(state[0])
        if self._incomplete.pop(id(cls), None) is not None:
            set_class_state(cls, state)
        return cls


@contextmanager
def _without_subclass_hooks(bases: Iterable[Any]) -> Iterator[None]:
    """Skip the ``__init_subclass__`` of script classes. It has run in the client, whose pickle has its effects."""
    ancestors = [each for base in bases for each in getattr(get_origin(base) or base, "__mro__", ())]
    owners = {id(each): each for each in ancestors if _SUBCLASS_HOOK in vars(each) and is_by_value(each)}
    hooks = [(owner, vars(owner)[_SUBCLASS_HOOK]) for owner in owners.values()]
    for owner, _ in hooks:
        type.__setattr__(owner, _SUBCLASS_HOOK, classmethod(lambda cls, **options: None))
    try:
        yield
    finally:
        for owner, hook in hooks:
            type.__setattr__(owner, _SUBCLASS_HOOK, hook)


class _ReplacingUnpickler(pickle._Unpickler):
    """The unpickler that is written in Python, since only its instructions can be overridden."""

    dispatch: ClassVar[dict[int, Any]] = dict(pickle._Unpickler.dispatch)
    memo: dict[int, Any]
    stack: list[Any]

    def __init__(
        self, data: bytes | memoryview, find_class: Callable[[str, str], Any], replacements: Mapping[int, Any]
    ) -> None:
        super().__init__(io.BytesIO(data))
        self._find_class, self._replacements = find_class, replacements

    def find_class(self, module: str, name: str) -> Any:
        return self._find_class(module, name)

    def _memoize(self) -> None:
        position = len(self.memo)
        self.stack[-1] = self._replacements.get(position, self.stack[-1])
        self.memo[position] = self.stack[-1]

    dispatch[pickle.MEMOIZE[0]] = _memoize

"""Hash arrays, data frames and models by their content.

Their pickles also hold memory layout, padding and caches, which change in a pickle round trip or during a read. A plain
`digest_of` includes those, and must keep doing so because its results are stored. No package is imported here.
"""

import sys
import weakref
from collections.abc import Callable
from typing import Any

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.hashing.digest import DIGEST_HOOK, digest_of
from rayraft.machine.pickling.fidelity.weak import is_dead_proxy, is_weak_class, weak_content
from rayraft.machine.pickling.locks import is_lock_class, lock_content

_X87_MANTISSA_BITS, _X87_BYTES = 63, 10  # the rest of a long double on x86 is padding


def content_digest(value: Any) -> bytes:
    """Like `digest_of`, and equal to it if `state_content` replaces nothing."""
    return digest_of(value, state_content)


def state_content(value: Any) -> Any:
    """The `content_of` for a state, which may hold locks. The stored identities of workflow steps skip those."""
    is_in_logs = type(value) in weakref.ProxyTypes or (type(value) is weakref.WeakSet and not value)  # by their pickles
    if is_weak_class(type(value)) and (not is_in_logs or is_dead_proxy(value)):
        return "weak", weak_content(value)
    return lock_content(value) if is_lock_class(type(value)) else content_of(value)


def content_of(value: Any) -> Any:
    """Return what to hash in place of an object, which is usually the object itself."""
    kind: type = type(value)
    convert = _converter_for(kind)
    return value if convert is None or hasattr(kind, DIGEST_HOOK) else convert(value)


class ContentTracker:
    """A `content_of` that records whether it has replaced anything."""

    has_replaced = False

    def __call__(self, value: Any) -> Any:
        content = content_of(value)
        self.has_replaced |= content is not value
        return content


def has_converter(cls: type) -> bool:
    """Return whether `content_of` may replace some instances of ``cls``."""
    return _converter_for(cls) is not None


@cache_per_class
def _converter_for(cls: type) -> Callable[[Any], Any] | None:
    names = (f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in cls.__mro__)
    return next((_CONVERTERS[name] for name in names if name in _CONVERTERS), None)


# --- NumPy ------------------------------------------------------------------------------------------------------------


def _array(array: Any) -> Any:
    numpy, dtype = sys.modules["numpy"], array.dtype
    if type(array).__module__.partition(".")[0] != "numpy":  # a subclass may pickle more state
        return array
    if dtype.names is not None:
        return "fields", array.shape, [(name, array[name]) for name in dtype.names]
    if not dtype.isnative:
        return array.astype(dtype.newbyteorder("="))
    if dtype.char in "qQ" and (loaded := numpy.dtype(dtype.str)).char != dtype.char:  # long long is unpickled as long
        return array.view(loaded)
    if dtype.char in "gG" and numpy.finfo(dtype).nmant == _X87_MANTISSA_BITS:
        numbers = numpy.frombuffer(array.tobytes(), "B").reshape(-1, numpy.dtype("g").itemsize)
        return dtype.name, array.shape, numbers[:, :_X87_BYTES]
    return array.copy("C") if array.flags.fnc else array


def _masked_array(array: Any) -> Any:
    masked = sys.modules["numpy.ma"]
    return "masked", masked.filled(array, 0), masked.getmaskarray(array)


# --- pandas -----------------------------------------------------------------------------------------------------------


def _frame(frame: Any) -> Any:
    return _labels(frame), [_values(frame.iloc[:, position]) for position in range(frame.shape[1])]


def _labels(data: Any) -> Any:
    metadata = [getattr(data, name, None) for name in data._metadata]  # a series' name, and the fields of a subclass
    return type(data).__name__, data.axes, data.attrs, data.flags.allows_duplicate_labels, metadata


def _values(column: Any) -> Any:
    return column.to_numpy() if isinstance(column.dtype, sys.modules["numpy"].dtype) else column.array


def _index(index: Any) -> Any:
    levels = [_values(index.get_level_values(level)) for level in range(index.nlevels)]
    return "Index", [*index.names], getattr(index, "freqstr", None), levels


def _extension_array(array: Any) -> Any:
    if hasattr(array, "asi8"):  # dates and durations, without an object for each
        return str(array.dtype), array.asi8
    numpy = sys.modules["numpy"]
    missing = numpy.asarray(array.isna())  # the data at these positions is arbitrary
    return str(array.dtype), missing, numpy.asarray(array[~missing])


# --- Polars -----------------------------------------------------------------------------------------------------------


def polars_content(value: Any) -> tuple[Any, ...] | None:
    """Return the values of a frame or a series, or None. `content_of` omits this, because its hashes are stored."""
    polars = sys.modules.get("polars")
    if polars is not None and type(value) is polars.DataFrame:
        return (value.get_columns(),)
    if polars is None or type(value) is not polars.Series:
        return None
    values = value.to_physical() if value.dtype.is_temporal() else value
    return value.name, str(value.dtype), values.to_list()


# --- models -----------------------------------------------------------------------------------------------------------


def _compressed_matrix(matrix: Any) -> Any:
    """Reading a SciPy matrix may sort it in place."""
    matrix = matrix.tocsr(copy=True)
    matrix.sum_duplicates()
    return "sparse", [*map(int, matrix.shape)], matrix.indptr.astype("i8"), matrix.indices.astype("i8"), matrix.data


def _neighbor_tree(tree: Any) -> Any:
    """Omit the integers, which count the work of queries or follow from the arrays."""
    return type(tree).__name__, [part for part in tree.__getstate__() if type(part) is not int]


def _vectorizer(model: Any) -> Any:
    """Omit the memory address that it caches."""
    return type(model), {name: value for name, value in model.__getstate__().items() if name != "_stop_words_id"}


def _module(module: Any) -> Any:
    """Omit the keys of a PyTorch module's hooks, which come from a counter in the process."""
    state = module.__getstate__() if hasattr(module, "__getstate__") else vars(module)
    if type(state) is not dict:
        return module
    hooks = {
        name: [*value.values()]
        for name, value in state.items()
        if name.startswith("_") and "_hooks" in name and isinstance(value, dict)
    }
    return type(module), sorted((state | hooks).items())


def _optimizer(optimizer: Any) -> Any:
    """Omit what loading adds to the defaults, and the empty entries that reading adds to the state."""
    state = dict(optimizer.__getstate__())
    if "defaults" in state and "state" in state:
        state["defaults"] = {"differentiable": False} | state["defaults"]
        state["state"] = [pair for pair in state["state"].items() if type(pair[1]) is not dict or pair[1]]
    return type(optimizer), state


# By package and class name, because classes move between the modules of a package.
_CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "numpy.ndarray": _array,
    "numpy.void": _array,
    "numpy.longlong": _array,
    "numpy.ulonglong": _array,
    "numpy.longdouble": _array,
    "numpy.clongdouble": _array,
    "numpy.MaskedArray": _masked_array,
    "numpy.BitGenerator": lambda bits: bits.state,  # loading a pickle of NumPy 1 draws a new seed sequence
    "pandas.DataFrame": _frame,
    "pandas.Series": lambda series: (_labels(series), _values(series)),
    "pandas.Index": _index,
    "pandas.Categorical": lambda array: ("Categorical", array.categories, array.ordered, array.codes),
    "pandas.ExtensionArray": _extension_array,
    "scipy._cs_matrix": _compressed_matrix,
    "scipy._coo_base": lambda matrix: _compressed_matrix(matrix) if matrix.ndim == 2 else matrix,
    "sklearn.KDTree": _neighbor_tree,
    "sklearn.BallTree": _neighbor_tree,
    "sklearn.CountVectorizer": _vectorizer,
    "sklearn.HashingVectorizer": _vectorizer,
    "torch.Module": _module,
    "torch.Optimizer": _optimizer,
    "torch.RemovableHandle": type,
}
PACKAGES_HASHED_BY_CONTENT = frozenset(name.partition(".")[0] for name in _CONVERTERS)

"""Keep the large buffers of a value out of its pickle, without copying them.

Pickle's own out-of-band buffers leave out ``bytes`` and ``bytearray``. But a pickler hands each payload of 64 KiB or
more to its file as it is, so `SplittingSink` finds them all, and costs nothing for the other objects.

Stored pickles name `load_storage`, `load_owned` and the globals of `BUFFER_MODULE`.
"""

import ctypes
import importlib
import mmap
import pickle
import sys
from collections.abc import Callable, Sequence
from typing import Any

from rayraft.formats.stored_names import stored_module
from rayraft.machine.code.former_names import ModuleAndName

__name__ = stored_module(__name__)  # stored states name its loaders, which are matched as text

BUFFER_MODULE = "rayraft.buffers"  # does not exist: an unpickler gets its functions from `loaders`
type Loaders = dict[ModuleAndName, Callable[..., Any]]
_PROTOCOL_BYTES = 2
_SHORT_HEADER_BYTES = 5  # an opcode and a length
_LONG_HEADER_BYTES = 9  # also that of a frame
_TEXT_OPCODES = pickle.BINUNICODE + pickle.BINUNICODE8


class SplittingSink:
    """A file for a pickler of protocol 5. It replaces each large payload with a call that returns ``buffers[n]``.

    It also drops the frames, whose boundaries would all move after an insertion.
    """

    def __init__(self) -> None:
        self.parts: list[bytes | memoryview] = []
        self.buffers: list[memoryview] = []
        self._left_in_frame = 0
        self._header = b""  # of the payload that the next write brings

    def write(self, data: Any) -> None:
        if self._header:
            self._add_payload(data)
            return
        rest = memoryview(bytes(data))
        if not self._left_in_frame and bytes(rest[:1]) == pickle.PROTO:  # again after a `constants_prefix`
            self.parts.append(rest[:_PROTOCOL_BYTES])
            rest = rest[_PROTOCOL_BYTES:]
        if not self._left_in_frame and bytes(rest[:1]) == pickle.FRAME:
            self._left_in_frame = int.from_bytes(rest[1:_LONG_HEADER_BYTES], "little")
            rest = rest[_LONG_HEADER_BYTES:]
        unframed = len(rest) - self._left_in_frame
        self._left_in_frame = -unframed if unframed < 0 else 0
        if unframed >= _SHORT_HEADER_BYTES:  # apart from a header, at most three bytes are outside a frame
            size = _LONG_HEADER_BYTES if unframed >= _LONG_HEADER_BYTES else _SHORT_HEADER_BYTES
            self._header = bytes(rest[-size:])
            rest = rest[:-size]
        self.parts.append(rest)

    def _add_payload(self, payload: Any) -> None:
        header = self._header
        self._header = b""
        if header[0] in _TEXT_OPCODES:
            self.parts += header, payload
            return
        view = pickle.PickleBuffer(payload).raw()
        if type(payload) in (bytes, bytearray):
            loader = type(payload).__name__
        else:
            loader = "read_only" if view.readonly else "writable"
        function = pickle.GLOBAL + f"{BUFFER_MODULE}\n{loader}\n".encode()
        argument = pickle.BININT + len(self.buffers).to_bytes(4, "little")
        self.parts.append(function + argument + pickle.TUPLE1 + pickle.REDUCE)
        self.buffers.append(view)


def loaders(buffers: Sequence[memoryview]) -> Loaders:
    """Return the globals that an unpickler needs. The value takes over the ``buffers``, which must be writable."""
    return {
        (BUFFER_MODULE, "bytes"): lambda index: _as_bytes(buffers[index]),
        (BUFFER_MODULE, "bytearray"): lambda index: bytearray(buffers[index]),
        (BUFFER_MODULE, "read_only"): lambda index: memoryview(buffers[index]).toreadonly(),
        (BUFFER_MODULE, "writable"): lambda index: memoryview(buffers[index]),
    }


def trial_loaders(buffers: Sequence[memoryview]) -> Loaders:
    """Like `loaders`, but neither copy the buffers nor let anything change them.

    Large arrays are therefore read-only. Tensors cannot be, so large ones are zero, in pages that take no memory.
    """

    def read_only(index: int) -> memoryview:
        return buffers[index].toreadonly()

    def storage(content: Any, dtype: Any) -> Any:
        if type(content) is not memoryview:
            return load_storage(content, dtype)
        torch = sys.modules["torch"]
        zeros = torch.frombuffer(mmap.mmap(-1, len(content)), dtype=torch.uint8)
        return _typed(zeros.untyped_storage(), dtype)

    def from_numpy(array: Any) -> Any:
        own = array if array.flags.writeable else sys.modules["numpy"].zeros(array.shape, array.dtype)
        return sys.modules["torch"].from_numpy(own)

    return loaders(buffers) | {
        (BUFFER_MODULE, "bytearray"): read_only,
        (BUFFER_MODULE, "writable"): read_only,
        (__name__, load_owned.__name__): lambda array, order: array,
        (__name__, load_storage.__name__): storage,
        ("torch", "from_numpy"): from_numpy,
    }


def _as_bytes(buffer: memoryview) -> bytes:
    whole = memoryview(buffer).obj
    return whole if type(whole) is bytes and len(whole) == len(buffer) else bytes(buffer)


def with_deferred_copy(reduced: Any) -> Any:
    """Let `trial_loaders` skip the copy with which a NumPy array gets memory of its own."""
    is_copied = type(reduced) is tuple and reduced[0] is sys.modules["numpy"].ndarray.copy
    return (load_owned, *reduced[1:]) if is_copied else reduced


def load_owned(array: Any, order: str) -> Any:
    return array.copy(order)


def reduce_storage_in_place(typed: Any) -> Any:
    """Reduce a PyTorch storage to a view of its memory. PyTorch's own reducer copies it twice."""
    storage = typed._untyped_storage
    if storage.device.type != "cpu" or not storage.nbytes():
        return NotImplemented
    return load_storage, (pickle.PickleBuffer(_memory_of(storage)), typed.dtype)


def load_storage(content: Any, dtype: Any) -> Any:
    torch = importlib.import_module("torch")
    storage = torch.UntypedStorage(len(content))  # one that wraps ``content`` could not be resized
    _memory_of(storage)[:] = content
    return _typed(storage, dtype)


def _typed(storage: Any, dtype: Any) -> Any:
    return sys.modules["torch"].TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def _memory_of(storage: Any) -> memoryview:
    """``Tensor.numpy`` would make the storage non-resizable for good."""
    memory: Any = (ctypes.c_ubyte * storage.nbytes()).from_address(storage.data_ptr())
    memory.owner = storage
    return memoryview(memory).cast("B")

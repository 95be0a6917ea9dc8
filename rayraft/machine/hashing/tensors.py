"""What to hash for PyTorch's tensors and storages, whose pickles contain memory addresses.

Digests run in forked children, where PyTorch's thread pool deadlocks. So PyTorch only makes views, and NumPy copies.
"""

from __future__ import annotations

import ctypes
import sys
from typing import Any


def tensor_content(value: Any) -> tuple[Any, memoryview] | None:
    """Return the description and the data of a storage or a dense tensor, or None for any other object.

    Parameters and sparse or quantized tensors reduce to these. Like a pickle, the result omits the gradient.
    """
    torch, kind = sys.modules["torch"], type(value)
    if kind.__module__ == "torch.storage" and kind in (torch.TypedStorage, torch.UntypedStorage):
        storage = getattr(value, "_untyped_storage", value).cpu()
        return str(getattr(value, "dtype", "")), _memory_of(storage, storage.nbytes())
    if kind.__module__ != "torch" or kind is not torch.Tensor or value.layout != torch.strided:
        return None
    if value.is_quantized or value.is_nested or value.is_meta or value.is_conj() or value.is_neg():
        return None
    description = str(value.dtype), tuple(value.shape), value.requires_grad, vars(value)
    tensor = value.detach().cpu()
    if tensor.is_contiguous() or "numpy" not in sys.modules:
        return description, _memory_of(tensor.contiguous(), tensor.numel() * tensor.element_size())
    # NumPy lacks types such as bfloat16, so it gets each element as a row of bytes.
    return description, memoryview(tensor.unsqueeze(-1).view(torch.uint8).numpy().tobytes())


def _memory_of(owner: Any, size: int) -> memoryview:
    if not size:
        return memoryview(b"")
    memory: Any = (ctypes.c_char * size).from_address(owner.data_ptr())
    memory.owner = owner  # keeps the address valid
    return memoryview(memory).cast("B")

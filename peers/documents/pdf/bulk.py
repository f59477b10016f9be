"""Calls a function of PDFium for many objects or characters at once.

PDFium answers one question about one item per call. With plain addresses for pointers, and with `map` for the loop,
such a call costs a fraction of what it does through pypdfium2's typed pointers.
"""

import ctypes
import itertools
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

Mask = NDArray[np.bool_]
Integers = NDArray[np.int64]
Floats = NDArray[np.float64]

_BATCH_CALLS = 1024
_functions: dict[str, Callable[..., int]] = {}


def untyped(function: Any) -> Callable[..., int]:
    """Return a function of PDFium in a form that takes and returns addresses."""
    if function.__name__ not in _functions:
        parameters = [ctypes.c_void_p if hasattr(kind, "contents") else kind for kind in function.argtypes]
        _functions[function.__name__] = _bind(function, *parameters)
    return _functions[function.__name__]


def _bind(function: Any, *parameters: Any) -> Any:
    # Unlike c_void_p, this type returns a null pointer as a number.
    result = ctypes.c_size_t if hasattr(function.restype, "contents") else function.restype
    return ctypes.PYFUNCTYPE(result, *parameters)(ctypes.cast(function, ctypes.c_void_p).value or 0)


def call_each(function: Any, *arguments: Any) -> list[int]:
    """Return the results of one call for each item of the lists or ranges. Other arguments are the same in each."""
    columns = [each if isinstance(each, list | range) else itertools.repeat(each) for each in arguments]
    if not hasattr(arguments[0], "contents"):
        return list(map(untyped(function), *columns, strict=False))
    # The calls for a page's items take only indices and references. These need no conversion, which halves the time.
    unchecked = _bind(function)
    unchecked.argtypes = None
    return list(map(unchecked, itertools.repeat(ctypes.byref(arguments[0].contents)), *columns[1:]))


def read_each(function: Any, field_type: type[np.generic], *arguments: Any) -> Floats:
    """Call a function for each item of its last argument. Return a row with what its further parameters receive."""
    *constants, items = arguments
    rows, references = _buffer(*(ctypes.sizeof(pointer._type_) for pointer in function.argtypes[len(arguments) :]))
    results = np.empty((len(items), rows.view(field_type).shape[1]))
    for start in range(0, len(items), _BATCH_CALLS):
        rows.fill(0)  # A call that fails writes nothing.
        count = len(call_each(function, *constants, items[start : start + _BATCH_CALLS], *references))
        results[start : start + count] = rows[:count].view(field_type)
    return results


@cache
def _buffer(*sizes: int) -> tuple[NDArray[np.uint8], list[list[Any]]]:
    """Return rows for results of these sizes, and for each result its place in every row."""
    *offsets, row_bytes = itertools.accumulate(sizes, initial=0)
    rows = np.zeros((_BATCH_CALLS, row_bytes), np.uint8)
    memory = np.ctypeslib.as_ctypes(rows)
    return rows, [[ctypes.byref(memory, at) for at in range(offset, rows.size, row_bytes)] for offset in offsets]


def has_neighbour(mask: Mask) -> Mask:
    """Return for each item whether the one before it or the one after it is set."""
    padded = np.concatenate([[False], mask, [False]])
    return padded[:-2] | padded[2:]

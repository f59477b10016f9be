"""Maps the state 0 file into memory, so that a plain node can give a model that is larger than its memory."""

import json
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from swarm.errors import StateError

_LENGTH_BYTES = 8


def map_state_zero(path: Path) -> np.ndarray | None:
    """The base, float32 [N] and read-only; None if there is no such file. Raises StateError for any other file."""
    try:
        with safe_open(path, "np"), path.open("rb") as file:  # `safe_open` checks the header and its size
            header_bytes = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            begin, end = json.loads(file.read(header_bytes))["base"]["data_offsets"]
        return np.memmap(path, np.uint8, "r", _LENGTH_BYTES + header_bytes + begin, end - begin).view(np.float32)
    except FileNotFoundError:
        return None
    except (SafetensorError, KeyError, OSError, ValueError) as error:
        raise StateError(f"{path} is not a state 0 file: {error}") from None

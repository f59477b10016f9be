"""Fixed secure sums in one byte, whose digests are committed in `fixtures/masked_bits.json`.

The inputs come from a keystream and exact operations, so they are the same with every CPU and version of numpy.
`python -m tests.unit.vector.masked_cases` prints the fixture.
"""

import hashlib
import json
from types import ModuleType
from unittest.mock import patch

import numpy as np

from swarm.vector import masked_bytes, masks, secure_codes
from swarm.vector.fallback import kernels as plain_kernels
from swarm.vector.grid import Vector
from swarm.vector.masked_bytes import PartKeys, encode_masked
from swarm.vector.secure_codes import SecureCodes
from swarm.vector.stored import INT8_CODEC

CASES = {
    "one element": (1, 4096, 3),
    "short blocks": (1000, 8, 4),
    "sixteen peers": (9001, 4096, 16),
    "several tiles": (270_001, 512, 3),
}
"""The elements, the elements of a block, and the peers of each case."""


def key(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


def part_keys(index: int, peers: int) -> PartKeys:
    """Return one peer's keys, whose pairwise ones match those of the others."""
    pairs = {other: key(f"pair {sorted((index, other))}") for other in range(peers) if other != index}
    return PartKeys(index=index, rounding=key(f"rounding {index}"), own=key(f"self {index}"), pairs=pairs)


def _update(index: int, elements: int) -> Vector:
    """Return values between -4 and 4, with a run of subnormal ones, a run of zeros, and a few huge ones."""
    values = (masks.stream(key(f"update {index}"), elements).astype(np.float32) - 2**15) / 2**13
    values[: elements // 8] *= np.float32(2.0**-130)
    values[elements // 8 : elements // 4] = 0
    values[elements // 2 :: 997] *= 2**30
    return values


def compute_case(name: str, loops: ModuleType) -> dict[str, str]:
    """Run a whole secure sum with these kernels, and return the digest of each kind of output."""
    elements, block, peers = CASES[name]
    codes = SecureCodes(8, block, peers)
    ranges = (masks.stream(key("ranges"), codes.blocks(elements)) % 200 + 56).astype(np.float32) / 64
    digests = {output: hashlib.sha256() for output in ("parts", "errors", "sum", "ranges")}
    masked_sum = np.zeros(elements, np.uint8)
    error = np.empty(INT8_CODEC.encoded_bytes(elements), np.uint8)

    with patch.object(masked_bytes, "kernels", loops), patch.object(secure_codes, "kernels", loops):
        for index in range(peers):
            part = encode_masked(codes, _update(index, elements), ranges, part_keys(index, peers), error)
            masks.add(masked_sum, part)
            digests["parts"].update(part)
            digests["errors"].update(error)

        masks.unmask(masked_sum, {index: part_keys(index, peers).own for index in range(peers)})
        total = codes.decode_sum(masked_sum, ranges, peers, np.empty(elements, np.float32))
        digests["sum"].update(total.astype("<f4"))

        is_quantised = codes.takes_codes(INT8_CODEC.block_elements)
        mean = INT8_CODEC.parse(INT8_CODEC.encode(total), elements) if is_quantised else total
        digests["ranges"].update(secure_codes.pack_ranges(codes.next_ranges(mean, kappa=8.0, floor_rms=1e-6)))
    return {output: digest.hexdigest()[:32] for output, digest in digests.items()}


if __name__ == "__main__":
    print(json.dumps({name: compute_case(name, plain_kernels) for name in CASES}, indent=2))

"""A codec that sends one bit per value and one scale per block, as in EF-SignSGD (arXiv 1901.09847).

Install it with `pip install ./examples`, and found a run with `--codec sign` (docs/guides/plugins.md).

Shapes: K blocks, B elements of a block, Q bytes of an encoded block.
"""

import numpy as np

import swarm

SCALE = np.dtype("<f4")


class SignCodec(swarm.CodecPlugin):
    name = "sign"
    version = "1"
    block_elements = 128
    block_bytes = SCALE.itemsize + block_elements // 8
    max_error_share = 0.65  # A Gaussian vector loses sqrt(1 - 2 / pi) = 0.60.
    result_codec = "int3"  # The errors of updates cancel in the mean, but the mean's own error does not.

    def encode_blocks(self, values_KB: np.ndarray) -> np.ndarray:
        # The scale is the mean magnitude. `np.mean` promises no order of additions, so its last bit could differ
        # between machines. Adding halves fixes the order.
        sums = np.abs(values_KB)
        while sums.shape[1] > 1:
            left, right = np.hsplit(sums, 2)
            sums = left + right
        scales_K1 = (sums / np.float32(self.block_elements)).astype(SCALE)
        return np.hstack([scales_K1.view(np.uint8), np.packbits(values_KB < 0, axis=1)])

    def decode_blocks(self, data_KQ: np.ndarray) -> np.ndarray:
        scales_K1 = data_KQ[:, : SCALE.itemsize].copy().view(SCALE)
        is_negative_KB = np.unpackbits(data_KQ[:, SCALE.itemsize :], axis=1)
        return np.where(is_negative_KB, -scales_K1, scales_K1)

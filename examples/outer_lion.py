"""Lion (arXiv 2302.06675) as the outer optimizer, which moves every weight by the same amount in each step.

Install it with `pip install ./examples`, and found a run with `--outer lion` (docs/guides/plugins.md).
"""

import numpy as np

import swarm

BETA1 = np.float32(0.5)
BETA2 = np.float32(0.9)
"""Lion's usual 0.9 and 0.99 remember too much for a run of a few hundred outer steps."""


class OuterLion(swarm.OuterPlugin):
    name = "lion"
    version = "1"
    vectors = 1  # the momentum
    default_lr = 0.003  # It should be about as large as the change of a typical weight between two averagings.

    def update(self, base_N: np.ndarray, state_VN: tuple[np.ndarray, ...], mean_N: np.ndarray, step: int) -> None:
        (momentum_N,) = state_VN
        base_N -= self.lr * np.sign(BETA1 * momentum_N + (1 - BETA1) * mean_N)
        momentum_N[:] = BETA2 * momentum_N + (1 - BETA2) * mean_N

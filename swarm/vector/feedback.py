"""Error feedback: a peer adds the loss from quantisation or a missed round to its next update.

This loss is the peer's residual. `swarm.storage.residual` keeps residuals, which change only on commit.
`swarm.reduce.delivery` knows the loss from quantising.

Sign convention: the outer step subtracts an update from the Shared Base, so an update is base minus local weights. A
residual is "meant minus applied" in the same direction, so it is always *added*:

    x        = update + residual          frozen at the first attempt of a round, encoded alike in retries
    residual = x - decode(encode(x))      if the chunk was counted (`Codec.encode` gives it in the same pass)
    residual = x                          if the chunk was not counted: nothing is lost, only late

The owner of a chunk adds its own part unquantised, and quantises the mean once. This takes `mean - decoded` from every
peer in the mean. The owner alone carries that loss in its residual, multiplied by W/w, because its own contribution
will be scaled by w/W. So over many rounds the sum of all applied means differs from the sum of the true means only by
the present residuals. (arXiv 1901.09847)

If guards made the owner's part count for less than its weight (`swarm.reduce.guarded_sum`), the factor grows
accordingly. If they left it out, nobody carries the loss from quantising the mean.
"""

import numpy as np

from swarm.vector.grid import Vector


def share_in(lost_N: Vector, share: float) -> None:
    """Turns the loss from quantising a mean into its owner's residual, in place: `share` is W / w."""
    assert share >= 0, share
    if share != 1:
        np.multiply(lost_N, np.float32(share), out=lost_N)

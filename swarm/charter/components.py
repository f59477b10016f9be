"""Creates the codecs and the outer optimizer that a charter names, whose classes declare their sizes and limits.

This module imports numpy, so code that `tapestry --help` loads must import it inside a function.
"""

from swarm.charter.manifest import DeclaredOuter, Nesterov, Outer, PinnedOuter, Reduce
from swarm.charter.plugins import LazyCodec, LazyOuter
from swarm.vector.codec import BLOCK_ELEMENTS, make_codec
from swarm.vector.codec_base import Codec
from swarm.vector.declared_rule import DeclaredRule
from swarm.vector.outer import AdamWRule, NesterovRule, OuterRule


def update_codec(reduce: Reduce) -> Codec:
    """Return the codec of updates and of regions' sums."""
    if reduce.codec == "plugin":
        return LazyCodec(reduce.plugin)
    return make_codec(reduce.codec, reduce.block_elements)


def result_codec(reduce: Reduce) -> Codec:
    """Return the codec of results."""
    if not reduce.result_codec:
        return update_codec(reduce)
    return make_codec(reduce.result_codec, BLOCK_ELEMENTS.get(reduce.result_codec, 1))


def outer_rule(outer: Outer) -> OuterRule:
    """Return the outer optimizer that a charter names. Raises `ValueError` if its settings make no sense."""
    if isinstance(outer, PinnedOuter):
        return LazyOuter(outer)
    if isinstance(outer, DeclaredOuter):
        return DeclaredRule()
    if isinstance(outer, Nesterov):
        return NesterovRule(
            lr=outer.lr, momentum=outer.momentum, full_lr_peers=outer.full_lr_peers, state_dtype=outer.state_dtype
        )
    return AdamWRule(lr=outer.lr, beta1=outer.beta1, beta2=outer.beta2, eps=outer.eps, weight_decay=outer.weight_decay)

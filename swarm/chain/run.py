"""Everything that a peer derives from the charter in force: grid, codecs, outer rule, weights and limits.

There is one `Run` for each set of rules that was ever in force. `under` leads from any of them to any other.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import median_low

from swarm.charter.epochs import Rules
from swarm.charter.manifest import BLOCK_ELEMENTS, Charter, Mean, Nesterov, Outer, Reduce, SecureSum
from swarm.charter.sizes import fragments_of
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.gate import BorderRules
from swarm.vector.codec import Codec, make_codec
from swarm.vector.grid import Buffer, Fragments, Grid
from swarm.vector.outer import AdamWRule, NesterovRule, OuterRule
from swarm.vector.secure_codes import UINT16, SecureCodes
from swarm.vector.weights import capped_members, capped_weights

KEPT_ROUNDS = 8
"""Rounds whose results every peer keeps, for each fragment of the model."""
_MAX_CLAIMS = 16
"""A claim of tokens counts for at most this many medians: about the best accelerator beside a common one."""
_FULL_STEPS = 32
"""Steps between two updates of a fragment. An update of so many is long enough for the outer rate."""
_MAX_SLOWER = 10.0
"""Limits the scaling of slow peers' updates. A higher inner rate would gain as much, but a large model may diverge."""
_CHUNKS_BESIDE = 16
"""Frames of other lanes that may travel ahead of a chunk that was asked for."""
_BEATS_A_ROUND, _LONGEST_BEAT_S = 60, 5.0
_PASS_RATE = 100
"""A machine goes through its state at least so many times as fast as the charter's slowest link carries bytes. At 10
Mbit/s that is 125 MB a second, for hashing, arithmetic and disk together."""
_MAX_PASS_BYTES_PER_S = 500e6
"""Fast links make no processor or disk faster than this."""


_GAINS = {"int2": 1.62, "int3": 1.6}
"""How much longer a vector may become by quantising; a few per cent for other codecs."""


def max_quantised_norm(codec: Codec, norm: float) -> float:
    """The largest norm that a vector may have after quantising, if the sender's gate allows `norm`."""
    return norm * _GAINS.get(codec.name, 1.05)


def outer_rule(outer: Outer) -> OuterRule:
    """The outer optimiser that a charter names. Raises ValueError for rates that make no sense."""
    if isinstance(outer, Nesterov):
        return NesterovRule(
            lr=outer.lr, momentum=outer.momentum, full_lr_peers=outer.full_lr_peers, state_dtype=outer.state_dtype
        )
    return AdamWRule(lr=outer.lr, beta1=outer.beta1, beta2=outer.beta2, eps=outer.eps, weight_decay=outer.weight_decay)


@dataclass(frozen=True, eq=False)
class Run:
    """A verified charter and everything that follows from it. Compared by identity, so it is a cheap cache key."""

    charter: Charter
    """The charter in force: the genesis charter, or an amendment's."""
    amended: Rules | None = None
    """None under the genesis charter while nothing is revoked."""
    round: int = 0
    """0 for the whole model; otherwise `grid` is that of the fragment which this round averages."""
    _origin: "Run | None" = field(default=None, repr=False)
    _family: "dict[Rules, Run]" = field(default_factory=dict["Rules", "Run"], repr=False)
    _views: "list[Run]" = field(default_factory=list["Run"], repr=False)
    """This run with the grid of each fragment."""
    _whole: "Run | None" = field(default=None, repr=False)
    """The run of the whole model, if this one is for a fragment."""

    @cached_property
    def rules(self) -> Rules:
        return self.amended or Rules.genesis(self.charter)

    @property
    def genesis(self) -> "Run":
        return self._origin or self

    def under(self, rules: Rules) -> "Run":
        """This run under other rules; always the same instance for the same rules."""
        genesis = self.genesis
        if rules == genesis.rules:
            return genesis
        if rules not in genesis._family:
            genesis._family[rules] = Run(rules.charter, rules, _origin=genesis)
        return genesis._family[rules]

    def of_round(self, round_number: int) -> "Run":
        """This run with the grid of the fragment that a round averages; always the same instance for one fragment."""
        whole = self.whole
        if self.fragments.count == 1:
            return whole
        if not whole._views:
            for first in range(1, self.fragments.count + 1):
                whole._views.append(Run(whole.charter, whole.amended, first, _origin=whole.genesis, _whole=whole))
        return whole._views[self.fragments.of_round(round_number)]

    @property
    def whole(self) -> "Run":
        """This run with the grid of the whole model."""
        return self._whole or self

    @property
    def id(self) -> str:
        """The run id, which is the same under all rules."""
        return self.rules.run_id

    @cached_property
    def genesis_members(self) -> Mapping[PeerId, str]:
        """Members of the genesis peers, as far as the charter names them."""
        genesis = self.charter.genesis
        return {peer: name for peer, name in zip(genesis.peers, genesis.members, strict=False) if name}

    @cached_property
    def fragments(self) -> Fragments:
        return fragments_of(self.charter)

    @cached_property
    def grid(self) -> Grid:
        return self.fragments.grid(self.fragments.of_round(self.round)) if self.round else self.fragments.whole

    @property
    def state_bytes(self) -> int:
        """Of the base and the outer optimiser's vectors on `grid`."""
        return self.grid.elements * sum(dtype.itemsize for dtype in self.rule.dtypes)

    @cached_property
    def coarseness(self) -> int:
        """How many chunks of the default size one of this run's holds. Limits for a single chunk grow by as much."""
        return -(-self.charter.reduce.chunk_elements // Reduce().chunk_elements)

    @property
    def kept_rounds(self) -> int:
        """Rounds back for which every peer keeps results, for peers that come late."""
        return KEPT_ROUNDS * self.fragments.count

    @property
    def peer_bps(self) -> int:
        """The rate that an owner needs for each peer: it carries a vector in half of `round_seconds`."""
        bits = 8 * max(self.encoded_bytes_total, self.part_bytes_total)
        return 2000 * bits // int(1000 * self.charter.training.round_seconds) + 1

    @property
    def beat_s(self) -> float:
        """The least pause between heartbeats and similar signs of life; 0 without `round_seconds`."""
        return min(self.genesis.charter.training.round_seconds / _BEATS_A_ROUND, _LONGEST_BEAT_S)

    @cached_property
    def codec(self) -> Codec:
        """The codec of parts and sums."""
        return make_codec(self.charter.reduce.codec, self.charter.reduce.block_elements)

    @cached_property
    def result_codec(self) -> Codec:
        name = self.charter.reduce.result_codec
        return make_codec(name, BLOCK_ELEMENTS.get(name, 1)) if name else self.codec

    @property
    def is_guarded(self) -> bool:
        """Whether owners limit the influence of one peer on a mean."""
        return isinstance(self.charter.aggregation, Mean) and self.charter.aggregation.guarded

    @property
    def checks_means(self) -> bool:
        """Whether means come with their inner products (`swarm.reduce.inspector`)."""
        return isinstance(self.charter.aggregation, Mean) and self.charter.aggregation.checked

    @cached_property
    def secure(self) -> SecureSum | None:
        """The charter's rule for secure sums; None where owners see single updates."""
        rule = self.charter.aggregation
        return rule if isinstance(rule, SecureSum) else None

    @cached_property
    def secure_codes(self) -> SecureCodes:
        """The codes that secure sums add. The charter must have a rule for them."""
        assert self.secure is not None
        return SecureCodes(self.secure.bits, self.secure.block_elements)

    @cached_property
    def rule(self) -> OuterRule:
        return outer_rule(self.charter.outer)

    @property
    def is_adaptive(self) -> bool:
        """Whether records state their outer steps (`swarm.chain.schedule`)."""
        return isinstance(self.charter.outer, Nesterov) and self.charter.outer.schedule == "adaptive"

    @property
    def min_members(self) -> int:
        """Members that an aggregate must hold to go to every region; 1 if there is only one region."""
        if self.secure is not None and self.secure.across_regions:
            return 1  # sums are masked among all members, so no region's part can be told
        return self.charter.reduce.min_members if len(self.charter.regions) > 1 else 1

    @cached_property
    def border(self) -> BorderRules:
        """The charter's rules for a gate."""
        return BorderRules(self.min_members, self.charter.data.licences)

    def check_part(self, data: Buffer, elements: int) -> None:
        """Checks the encoding and the norm of a part or a sum.

        A mean of updates that keep the charter's norm bound keeps it too.

        Raises:
            ProtocolError: the encoding is not valid, or the norm is above the bound.
        """
        self._check(self.codec, data, elements)

    def check_result(self, data: Buffer, elements: int) -> None:
        """The same for a result."""
        self._check(self.result_codec, data, elements)

    def _check(self, codec: Codec, data: Buffer, elements: int) -> None:
        codec.check(data, elements)
        if not codec.is_within(data, elements, max_quantised_norm(codec, self.charter.reduce.max_rms)):
            raise ProtocolError("a chunk above the charter's norm bound (reduce.max_rms)")

    def encoded_bytes(self, chunk: int) -> int:
        """Bytes of one encoded chunk of a result."""
        return self.result_codec.encoded_bytes(self.grid.length(chunk))

    def part_bytes(self, chunk: int) -> int:
        """Bytes of one chunk of an update as it travels."""
        length = self.grid.length(chunk)
        return self.codec.encoded_bytes(length) if self.secure is None else UINT16.itemsize * length

    @cached_property
    def max_chunk_bytes(self) -> int:
        """The length of the longest chunk on its way: a part, a sum or a result."""
        return max(self.encoded_bytes(0), self.part_bytes(0), self.codec.encoded_bytes(self.grid.length(0)))

    @cached_property
    def encoded_bytes_total(self) -> int:
        """Bytes of all results."""
        return self.encoded_bytes(0) * (self.grid.chunks - 1) + self.encoded_bytes(self.grid.chunks - 1)

    @cached_property
    def part_bytes_total(self) -> int:
        """Bytes of a whole update as it travels."""
        return self.part_bytes(0) * (self.grid.chunks - 1) + self.part_bytes(self.grid.chunks - 1)

    @cached_property
    def vector_s(self) -> float:
        """Seconds that an update, or all results, take over the slowest link that the charter waits for.

        0 if the charter names no such link: then deadlines do not depend on sizes.
        """
        if self.secure is not None:
            return self._slowest_s(self.encoded_bytes_total + UINT16.itemsize * self.grid.elements)
        return self._slowest_s(max(self.encoded_bytes_total, self.part_bytes_total))

    @property
    def chunk_s(self) -> float:
        """Seconds that one chunk may take over the slowest link during a round; 0 if `vector_s` is 0."""
        return _CHUNKS_BESIDE * self.vector_s / self.grid.chunks

    @cached_property
    def pass_s(self) -> float:
        """Seconds that the slowest machine takes to hash, compute or store the whole state; 0 like `vector_s`."""
        by_link_s = self._slowest_s(self.state_bytes) / _PASS_RATE
        return max(by_link_s, self.state_bytes / _MAX_PASS_BYTES_PER_S) if by_link_s else 0.0

    def _slowest_s(self, size_bytes: int) -> float:
        deadlines = self.charter.deadlines
        return 8 * size_bytes / deadlines.slowest_bps if deadlines.are_scaled else 0.0

    def weights(self, tokens: Sequence[int], members: Sequence[str]) -> tuple[int, ...]:
        """Integer weights by the charter's policy and cap, one per peer. ValueError if the cap cannot be kept."""
        return capped_weights(self._claims(tokens), members, self.charter.weights.cap)

    def update_scale(self, tokens: int, most_tokens: int) -> float:
        """The factor for the updates of a peer that makes so many tokens in a round, beside its fastest peer's.

        An update of a few steps is short, and would shorten the mean. It grows with about the root of its steps, so
        the factor brings it to the length of the others. Only runs whose outer rate follows the peers do this.
        """
        training, outer = self.charter.training, self.charter.outer
        if not (isinstance(outer, Nesterov) and outer.full_lr_peers and self.charter.weights.policy == "tokens"):
            return 1.0
        full_tokens = _FULL_STEPS * training.batch_size * training.sequence_length / training.fragments
        return math.sqrt(min(_MAX_SLOWER, max(1.0, min(most_tokens, full_tokens) / max(1, tokens))))

    def capped(self, tokens: Sequence[int], members: Sequence[str]) -> tuple[str, ...]:
        """Members whose claims the cap lowers, sorted. `weights` must accept the same arguments."""
        return capped_members(self._claims(tokens), members, self.charter.weights.cap)

    def _claims(self, tokens: Sequence[int]) -> list[int]:
        """The tokens that each peer claims. In a guarded run no claim counts for more than `_MAX_CLAIMS` medians."""
        if self.charter.weights.policy == "uniform":
            return [1] * len(tokens)
        claims = [max(1, count) for count in tokens]
        most = _MAX_CLAIMS * median_low(claims) if self.is_guarded and claims else max(claims, default=1)
        return [min(claim, most) for claim in claims]

"""Derives everything that follows from the charter in force: the chunk grid, codecs, outer rule, weights and limits.

Most of the protocol receives a `Run` instead of a charter. There is one `Run` for each set of rules that has been in
force, and `under` leads from any of them to any other. If the model has several fragments, `of_round` gives a view
whose grid and sizes are those of the fragment that one round averages.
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
"""For how many rounds of each fragment every peer keeps the results."""
_MAX_CLAIMS = 16
"""A peer's claimed tokens count for at most this many times the median claim. That is roughly how much faster the best
accelerator is than a common one."""
_FULL_STEPS = 32
"""An update with this many inner steps is long enough for the outer rate, so `update_scale` leaves it alone."""
_MAX_SLOWER = 10.0
"""`update_scale` treats no peer as more than this many times slower than the fastest, lest a large model diverge."""
_CHUNKS_AHEAD = 16
"""How many chunks on other streams may travel ahead of one that was asked for."""
_BEATS_PER_ROUND = 60
_LONGEST_BEAT_S = 5.0
_PASS_RATE = 100
"""A machine passes over its state at least this many times as fast as the charter's slowest link carries bytes. At 10
Mbit/s that is 125 MB per second, for hashing, arithmetic and disk together."""
_MAX_PASS_BYTES_PER_S = 500e6
"""The fastest pass that is assumed, because a fast link does not make the processor or the disk faster."""
_NORM_GROWTH = {"int2": 1.62, "int3": 1.6}
"""By what factor quantising may lengthen a vector."""
_OTHER_NORM_GROWTH = 1.05


def max_quantised_norm(codec: Codec, norm: float) -> float:
    """Return the largest norm that a vector can have after quantising, if the sender's gate allows `norm`."""
    return norm * _NORM_GROWTH.get(codec.name, _OTHER_NORM_GROWTH)


def outer_rule(outer: Outer) -> OuterRule:
    """Return the outer optimizer that a charter names. Raises `ValueError` if its settings make no sense."""
    if isinstance(outer, Nesterov):
        return NesterovRule(
            lr=outer.lr, momentum=outer.momentum, full_lr_peers=outer.full_lr_peers, state_dtype=outer.state_dtype
        )
    return AdamWRule(lr=outer.lr, beta1=outer.beta1, beta2=outer.beta2, eps=outer.eps, weight_decay=outer.weight_decay)


@dataclass(frozen=True, eq=False)
class Run:
    """A verified charter and everything that follows from it. It compares by identity, and so is a cheap cache key."""

    charter: Charter
    """The charter in force, which is the original one or that of an amendment."""
    amended: Rules | None = None
    """The rules in force, or None under the original charter while nothing is revoked."""
    round: int = 0
    """0 for the whole model. Otherwise `grid` is that of the fragment which this round averages."""
    _origin: "Run | None" = field(default=None, repr=False)
    """The run under the original charter, unless this is that run."""
    _by_rules: "dict[Rules, Run]" = field(default_factory=dict["Rules", "Run"], repr=False)
    _views: "list[Run]" = field(default_factory=list["Run"], repr=False)
    """This run with the grid of each fragment."""
    _whole: "Run | None" = field(default=None, repr=False)
    """The run for the whole model, if this one is a fragment's view."""

    # --- rules and views ----------------------------------------------------------------------------------------------

    @cached_property
    def rules(self) -> Rules:
        return Rules.genesis(self.charter) if self.amended is None else self.amended

    @property
    def genesis(self) -> "Run":
        """This run under its original charter."""
        return self if self._origin is None else self._origin

    def under(self, rules: Rules) -> "Run":
        """Return this run under other rules. The same rules always give the same instance."""
        genesis = self.genesis
        if rules == genesis.rules:
            return genesis
        if rules not in genesis._by_rules:
            genesis._by_rules[rules] = Run(rules.charter, rules, _origin=genesis)
        return genesis._by_rules[rules]

    def of_round(self, round_number: int) -> "Run":
        """Return this run with the grid of a round's fragment. The same fragment always gives the same instance."""
        whole = self.whole
        if self.fragments.count == 1:
            return whole
        if not whole._views:
            for first_round in range(1, self.fragments.count + 1):
                whole._views.append(Run(whole.charter, whole.amended, first_round, _origin=whole.genesis, _whole=whole))
        return whole._views[self.fragments.of_round(round_number)]

    @property
    def whole(self) -> "Run":
        """This run with the grid of the whole model."""
        return self if self._whole is None else self._whole

    @property
    def id(self) -> str:
        """The run id, which is the same under all rules."""
        return self.rules.run_id

    @cached_property
    def genesis_members(self) -> Mapping[PeerId, str]:
        """The member of each genesis peer, as far as the charter names them."""
        genesis = self.charter.genesis
        return {peer: member for peer, member in zip(genesis.peers, genesis.members, strict=False) if member}

    # --- the model and its outer step ---------------------------------------------------------------------------------

    @cached_property
    def fragments(self) -> Fragments:
        return fragments_of(self.charter)

    @cached_property
    def grid(self) -> Grid:
        """The division into chunks of this view's fragment, or of the whole model."""
        if not self.round:
            return self.fragments.whole
        return self.fragments.grid(self.fragments.of_round(self.round))

    @property
    def state_bytes(self) -> int:
        """The size of the base and the outer optimizer's vectors on `grid`."""
        return self.grid.elements * sum(dtype.itemsize for dtype in self.outer_optimizer.dtypes)

    @cached_property
    def chunk_size_ratio(self) -> int:
        """This run's chunk size as a multiple of the default, rounded up. Limits for a single chunk grow by as much."""
        default_elements = Reduce().chunk_elements
        return (self.charter.reduce.chunk_elements + default_elements - 1) // default_elements

    @property
    def kept_rounds(self) -> int:
        """For how many rounds every peer keeps the results, so that late peers can replay them."""
        return KEPT_ROUNDS * self.fragments.count

    @cached_property
    def outer_optimizer(self) -> OuterRule:
        """The outer optimizer."""
        return outer_rule(self.charter.outer)

    @property
    def is_adaptive(self) -> bool:
        """Whether each record states the outer learning rate and momentum for its round (`swarm.chain.schedule`)."""
        return isinstance(self.charter.outer, Nesterov) and self.charter.outer.schedule == "adaptive"

    # --- aggregation --------------------------------------------------------------------------------------------------

    @cached_property
    def codec(self) -> Codec:
        """The codec of *parts*, which are chunks of single updates, and of the sums of regions or groups."""
        return make_codec(self.charter.reduce.codec, self.charter.reduce.block_elements)

    @cached_property
    def result_codec(self) -> Codec:
        """The codec of *results*, which are the final means."""
        name = self.charter.reduce.result_codec
        return make_codec(name, BLOCK_ELEMENTS.get(name, 1)) if name else self.codec

    @property
    def is_guarded(self) -> bool:
        """Whether owners limit the influence of one peer on a mean."""
        return isinstance(self.charter.aggregation, Mean) and self.charter.aggregation.guarded

    @property
    def checks_means(self) -> bool:
        """Whether means come with their inner products with the updates (`swarm.reduce.inspector`)."""
        return isinstance(self.charter.aggregation, Mean) and self.charter.aggregation.checked

    @cached_property
    def secure(self) -> SecureSum | None:
        """The charter's settings for secure sums, or None if owners see single updates."""
        aggregation = self.charter.aggregation
        return aggregation if isinstance(aggregation, SecureSum) else None

    @cached_property
    def secure_codes(self) -> SecureCodes:
        """The integer codes that secure sums add up. The run must have secure sums."""
        assert self.secure is not None
        return SecureCodes(self.secure.bits, self.secure.block_elements)

    @property
    def min_members(self) -> int:
        """How many members an aggregate must include before it may leave its region. It is 1 with only one region."""
        if self.secure is not None and self.secure.across_regions:
            return 1  # sums are masked among all members, so no region's part can be recovered
        return self.charter.reduce.min_members if len(self.charter.regions) > 1 else 1

    @cached_property
    def border(self) -> BorderRules:
        """The part of the charter that the data-policy gate enforces."""
        return BorderRules(self.min_members, self.charter.data.licences)

    def check_part(self, data: Buffer, elements: int) -> None:
        """Check the encoding and the norm of a part or a sum. A mean of updates within the norm bound is within it too.

        Raises:
            ProtocolError: The encoding is invalid, or the norm is above the charter's bound.
        """
        self._check_chunk(self.codec, data, elements)

    def check_result(self, data: Buffer, elements: int) -> None:
        """Check the encoding and the norm of a result, as `check_part` does for a part."""
        self._check_chunk(self.result_codec, data, elements)

    def _check_chunk(self, codec: Codec, data: Buffer, elements: int) -> None:
        codec.check(data, elements)
        if not codec.is_within(data, elements, max_quantised_norm(codec, self.charter.reduce.max_rms)):
            raise ProtocolError("a chunk above the charter's norm bound (reduce.max_rms)")

    # --- sizes and times ----------------------------------------------------------------------------------------------
    # If the charter names a slowest link (`deadlines.slowest_bps`), deadlines can be *scaled*: they then grow with the
    # time that the model takes over that link. With *unscaled* deadlines, the transfer times below are 0.

    def encoded_bytes(self, chunk: int) -> int:
        """Return the size of a chunk's encoded result."""
        return self.result_codec.encoded_bytes(self.grid.length(chunk))

    def part_bytes(self, chunk: int) -> int:
        """Return the size of one chunk of an update as it travels."""
        length = self.grid.length(chunk)
        return self.codec.encoded_bytes(length) if self.secure is None else UINT16.itemsize * length

    @cached_property
    def max_chunk_bytes(self) -> int:
        """The size of the largest chunk that can travel, whether it is a part, a sum or a result."""
        return max(self.encoded_bytes(0), self.part_bytes(0), self.codec.encoded_bytes(self.grid.length(0)))

    @cached_property
    def encoded_bytes_total(self) -> int:
        """The size of all results together."""
        return self.encoded_bytes(0) * (self.grid.chunks - 1) + self.encoded_bytes(self.grid.chunks - 1)

    @cached_property
    def part_bytes_total(self) -> int:
        """The size of a whole update as it travels."""
        return self.part_bytes(0) * (self.grid.chunks - 1) + self.part_bytes(self.grid.chunks - 1)

    @property
    def owner_bps_per_peer(self) -> int:
        """The rate that an owner needs for each peer, in order to carry one vector in half of `round_seconds`.

        The charter must set `round_seconds`. The arithmetic is in integers, so that all peers get the same rate.
        """
        vector_bits = 8 * max(self.encoded_bytes_total, self.part_bytes_total)
        round_ms = int(1000 * self.charter.training.round_seconds)
        return 2 * 1000 * vector_bits // round_ms + 1

    @property
    def min_heartbeat_s(self) -> float:
        """The shortest pause between heartbeats and similar signs of life, or 0 without `round_seconds`."""
        return min(self.genesis.charter.training.round_seconds / _BEATS_PER_ROUND, _LONGEST_BEAT_S)

    @cached_property
    def vector_transfer_s(self) -> float:
        """How long an update, or all results, take over the charter's slowest link. It is 0 with unscaled deadlines."""
        if self.secure is not None:
            return self._slowest_link_s(self.encoded_bytes_total + UINT16.itemsize * self.grid.elements)
        return self._slowest_link_s(max(self.encoded_bytes_total, self.part_bytes_total))

    @property
    def chunk_transfer_s(self) -> float:
        """How long one chunk may take over the slowest link during a round. It is 0 with unscaled deadlines."""
        return _CHUNKS_AHEAD * self.vector_transfer_s / self.grid.chunks

    @cached_property
    def state_pass_s(self) -> float:
        """How long the slowest machine takes to hash, compute or store the state. It is 0 with unscaled deadlines."""
        by_link_s = self._slowest_link_s(self.state_bytes) / _PASS_RATE
        if not by_link_s:
            return 0.0
        return max(by_link_s, self.state_bytes / _MAX_PASS_BYTES_PER_S)

    def _slowest_link_s(self, size_bytes: int) -> float:
        deadlines = self.charter.deadlines
        return 8 * size_bytes / deadlines.slowest_bps if deadlines.are_scaled else 0.0

    # --- weights ------------------------------------------------------------------------------------------------------

    def weights(self, tokens: Sequence[int], members: Sequence[str]) -> tuple[int, ...]:
        """Return each peer's integer weight in a mean, given its tokens and its member.

        Raises:
            ValueError: No weights can keep the charter's cap on one member's share.
        """
        return capped_weights(self._claims(tokens), members, self.charter.weights.cap)

    def capped(self, tokens: Sequence[int], members: Sequence[str]) -> tuple[str, ...]:
        """Return the sorted members whose weights the cap lowers. `weights` must have accepted the same arguments."""
        return capped_members(self._claims(tokens), members, self.charter.weights.cap)

    def _claims(self, tokens: Sequence[int]) -> list[int]:
        """Return each peer's weight before the cap. With guards, none is more than `_MAX_CLAIMS` times the median."""
        if self.charter.weights.policy == "uniform":
            return [1] * len(tokens)
        claims = [max(1, count) for count in tokens]
        if not self.is_guarded or not claims:
            return claims
        max_claim = _MAX_CLAIMS * median_low(claims)
        return [min(claim, max_claim) for claim in claims]

    def update_scale(self, tokens: int, max_tokens: int) -> float:
        """Return the factor for the updates of a peer that makes `tokens` per round, if the fastest makes `max_tokens`.

        An update of only a few steps is short, and would shorten the mean. Its length grows roughly with the square
        root of its steps, so this factor brings it to the length of the others. It applies only in runs whose outer
        rate follows the number of peers.
        """
        training = self.charter.training
        outer = self.charter.outer
        if not (isinstance(outer, Nesterov) and outer.full_lr_peers and self.charter.weights.policy == "tokens"):
            return 1.0
        full_tokens = _FULL_STEPS * training.batch_size * training.sequence_length / training.fragments
        times_slower = min(max_tokens, full_tokens) / max(1, tokens)
        return math.sqrt(min(_MAX_SLOWER, max(1.0, times_slower)))

"""Defines `Run`, which derives from a charter what the protocol needs: the chunk grid, codecs, sizes and weights.

Most of the protocol receives a `Run` instead of a charter. Two things change while a run lasts, and a `Run` is
immutable, so each of them leads to another instance:

    run.under(rules)       the same run under other *rules*, which are the charter with its amendments and revocations
    run.genesis            the same run under the rules that it began with
    run.of_round(number)   a view of the one *fragment* of the model that this round averages, with its grid and sizes
    run.whole              the view of the whole model again

A *part* is one chunk of one peer's update, a *sum* is a group's mean of a chunk, and a *result* is its final mean.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from swarm.chain.link_times import local_pass_s, transfer_s
from swarm.chain.token_weights import median_claim, member_cap, slow_update_scale, uncapped_weights
from swarm.charter.components import outer_rule, result_codec, update_codec
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter, Mean, Nesterov, Reduce, SecureSum
from swarm.charter.sizes import fragments_of
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.gate import BorderRules
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Fragments, Grid
from swarm.vector.outer import OuterRule
from swarm.vector.secure_codes import SecureCodes
from swarm.vector.weights import capped_members, capped_weights

KEPT_ROUNDS = 8
"""For how many rounds of each fragment every peer keeps the results."""
_CHUNKS_AHEAD = 16
"""How many chunks on other streams may travel ahead of one that was asked for."""
_HEARTBEATS_PER_ROUND = 60
_MAX_HEARTBEAT_S = 5.0


def max_quantised_norm(codec: Codec, norm: float) -> float:
    """Return the largest norm that a vector can have after quantising, if the sender's gate allows `norm`."""
    return norm * codec.max_norm_growth


@dataclass(frozen=True, eq=False)
class Run:
    """A verified charter and everything that follows from it. It compares by identity, and so is a cheap cache key."""

    charter: Charter
    """The charter in force, which is the original one or that of an amendment."""
    amended_rules: Rules | None = None
    """The rules in force, if an amendment or a revocation has changed them. Read `rules` instead."""
    fragment: int | None = None
    """The fragment that this instance is a view of, if it is not for the whole model."""
    _genesis: Run | None = field(default=None, repr=False)
    """What `genesis` returns, unless that is this instance."""
    _whole: Run | None = field(default=None, repr=False)
    """What `whole` returns, unless that is this instance."""

    # --- rules --------------------------------------------------------------------------------------------------------

    @cached_property
    def rules(self) -> Rules:
        """The rules in force."""
        return Rules.genesis(self.charter) if self.amended_rules is None else self.amended_rules

    @property
    def id(self) -> str:
        """The run id, which is the same under all rules."""
        return self.rules.run_id

    @property
    def genesis(self) -> Run:
        """This run under the rules that it began with."""
        return self if self._genesis is None else self._genesis

    def under(self, rules: Rules) -> Run:
        """Return this run under other rules. The same rules always give the same instance."""
        original = self.genesis
        if rules == original.rules:
            return original
        if rules not in original._amended_runs:
            original._amended_runs[rules] = Run(rules.charter, amended_rules=rules, _genesis=original)
        return original._amended_runs[rules]

    @cached_property
    def _amended_runs(self) -> dict[Rules, Run]:
        """The cache of `under`."""
        return {}

    @cached_property
    def genesis_members(self) -> Mapping[PeerId, str]:
        """For each voter of round 1, the name of its member. Voters for which the charter names none are omitted."""
        first_voters = self.charter.genesis  # the charter's table of those voters, which is unrelated to `Run.genesis`
        pairs = zip(first_voters.peers, first_voters.members, strict=False)
        return {peer: member for peer, member in pairs if member}

    # --- views of fragments -------------------------------------------------------------------------------------------

    @property
    def whole(self) -> Run:
        """This run with the grid of the whole model."""
        return self if self._whole is None else self._whole

    def of_round(self, round_number: int) -> Run:
        """Return this run with the grid of a round's fragment. The same fragment always gives the same instance."""
        if self.fragments.count == 1:
            return self.whole
        return self.whole._fragment_views[self.fragments.of_round(round_number)]

    @cached_property
    def _fragment_views(self) -> list[Run]:
        return [
            Run(self.charter, self.amended_rules, fragment, _genesis=self.genesis, _whole=self)
            for fragment in range(self.fragments.count)
        ]

    # --- the model and its outer step ---------------------------------------------------------------------------------

    @cached_property
    def fragments(self) -> Fragments:
        """The division of the model into fragments, which rounds average in turn."""
        return fragments_of(self.charter)

    @cached_property
    def grid(self) -> Grid:
        """The division into chunks of this view's fragment, or of the whole model."""
        if self.fragment is None:
            return self.fragments.whole
        return self.fragments.grid(self.fragment)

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
        """The optimizer that applies each round's mean to the Shared Base."""
        return outer_rule(self.charter.outer)

    @property
    def is_adaptive(self) -> bool:
        """Whether each record states the outer learning rate and momentum for its round (`swarm.chain.schedule`)."""
        return isinstance(self.charter.outer, Nesterov) and self.charter.outer.schedule == "adaptive"

    # --- aggregation --------------------------------------------------------------------------------------------------

    @cached_property
    def codec(self) -> Codec:
        """The codec of parts and sums."""
        return update_codec(self.charter.reduce)

    @cached_property
    def result_codec(self) -> Codec:
        """The codec of results."""
        return result_codec(self.charter.reduce)

    @property
    def is_guarded(self) -> bool:
        """Whether owners limit the influence of one peer on a mean."""
        return isinstance(self.charter.aggregation, Mean) and self.charter.aggregation.guarded

    @property
    def verifies_means(self) -> bool:
        """Whether inputs are signed and means are exact, so that voters can recompute them (`reduce.verified`)."""
        return self.charter.reduce.verified

    @cached_property
    def secure(self) -> SecureSum | None:
        """The charter's settings for secure sums, or None if owners see single updates."""
        aggregation = self.charter.aggregation
        return aggregation if isinstance(aggregation, SecureSum) else None

    @cached_property
    def secure_codes(self) -> SecureCodes:
        """The integer codes that secure sums add up, in a group of the full size. The run must have secure sums."""
        assert self.secure is not None
        return SecureCodes(
            self.secure.bits,
            self.secure.block_elements,
            self.secure.group_size,
            members=len(self.charter.members),
            max_floor=self.secure.floor_steps * self.charter.training.inner_lr,
        )

    @property
    def masks_in_groups(self) -> bool:
        """Whether sums are secure, and made in groups that survive dropouts (`aggregation.group_size`)."""
        return self.charter.masks_in_groups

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
    # Transfer times are those of the charter's slowest link, and are 0 if it names none (`link_times.py`).

    def encoded_bytes(self, chunk: int) -> int:
        """Return the size of a chunk's encoded result."""
        return self.result_codec.encoded_bytes(self.grid.length(chunk))

    def part_bytes(self, chunk: int) -> int:
        """Return the size of one chunk of an update as it travels."""
        length = self.grid.length(chunk)
        return self.codec.encoded_bytes(length) if self.secure is None else self.secure_codes.dtype.itemsize * length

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
        # The rate is vector_bits / (round_ms / 1000 / 2). Adding 1 makes up for rounding down.
        return 2 * 1000 * vector_bits // round_ms + 1

    @property
    def min_heartbeat_s(self) -> float:
        """The shortest pause between heartbeats and similar signs of life, or 0 without `round_seconds`."""
        return min(self.genesis.charter.training.round_seconds / _HEARTBEATS_PER_ROUND, _MAX_HEARTBEAT_S)

    @cached_property
    def vector_transfer_s(self) -> float:
        """How long it takes to send an update and to receive its results."""
        if self.secure is None:
            size_bytes = max(self.encoded_bytes_total, self.part_bytes_total)  # both directions are busy at once
        else:
            size_bytes = self.encoded_bytes_total + self.part_bytes_total  # no result comes before the last part
        return transfer_s(self.charter.deadlines, size_bytes)

    @property
    def chunk_transfer_s(self) -> float:
        """How long one chunk may take while a round shares the link."""
        # The vector's average time per chunk, times the number of chunks that may be queued ahead on the link.
        return _CHUNKS_AHEAD * self.vector_transfer_s / self.grid.chunks

    @cached_property
    def state_pass_s(self) -> float:
        """How long the slowest machine takes to hash, compute or store the state."""
        return local_pass_s(self.charter.deadlines, self.state_bytes)

    # --- weights ------------------------------------------------------------------------------------------------------

    @property
    def bounds_claims(self) -> bool:
        """Whether claims about tokens and links gain only capped shares (`weights.bounded_claims`)."""
        return self.charter.bounds_claims

    def weights(self, tokens: Sequence[int], members: Sequence[str]) -> tuple[int, ...]:
        """Return each peer's integer weight in a mean, given its tokens and its member.

        Raises:
            ValueError: No weights can keep the charter's cap on one member's share.
        """
        uncapped = uncapped_weights(self.charter, tokens, members, is_guarded=self.is_guarded)
        return capped_weights(uncapped, members, member_cap(self.charter, tokens, members))

    def capped(self, tokens: Sequence[int], members: Sequence[str]) -> tuple[str, ...]:
        """Return the sorted members whose weights the cap lowers. `weights` must have accepted the same arguments."""
        uncapped = uncapped_weights(self.charter, tokens, members, is_guarded=self.is_guarded)
        return capped_members(uncapped, members, member_cap(self.charter, tokens, members))

    def median_votes(self, members: Sequence[str]) -> tuple[int, ...]:
        """Return how much each of these members' trainers counts in a median: its weight if all claims were equal.

        The cap on a member's weight, if the charter has one, thus keeps a member with many peers from setting a median.
        """
        equal_claims = (1,) * len(members)
        try:
            return self.weights(equal_claims, members)
        except ValueError:  # fewer than two members have trained
            return equal_claims

    def reference_tokens(self, tokens: Sequence[int], votes: Sequence[int]) -> int:
        """Return the tokens behind an update of full length, given the trainers' claims and `median_votes`.

        That is the highest claim, or the median if claims are bounded.
        """
        return median_claim(tokens, votes) if self.bounds_claims else max(tokens, default=0)

    def update_scale(self, tokens: int, reference_tokens: int) -> float:
        """Return the factor that lengthens a slow peer's updates, given its tokens per round and `reference_tokens`."""
        return slow_update_scale(self.charter, tokens, reference_tokens)

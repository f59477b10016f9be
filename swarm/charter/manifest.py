"""The fields of a charter, which are all the settings that change the maths or the rules of a run, and no others.

Every peer of a run has the same charter, so settings that differ between machines are in the peer's own configuration.
Each class here is one TOML table, and its docstrings become the reference manual. `rules.py` validates the values,
`signing.py` signs them, and `files.py` reads and writes them.
"""

from fractions import Fraction
from typing import Literal

import msgspec

from swarm.charter.model import Model
from swarm.identity.peer_id import PeerId
from swarm.vector.codec_names import CodecName


# frozen and kw_only are inherited; they are repeated below because type checkers do not see that.
class _Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A table of the charter. Unknown keys are refused, so that a typo never weakens a rule."""


class Predecessor(_Part, frozen=True, kw_only=True):
    """The Shared Base of an earlier run, from which `tapestry successor` has founded this one."""

    run_id: str = ""
    """The earlier run's id. It is empty if this run continues no other."""
    round: int = 0
    """The earlier run's round whose Shared Base is this run's initial weights."""
    record: str = ""
    """The hex digest of that round's commit record, which is empty for round 0."""


class RunTable(_Part, frozen=True, kw_only=True):
    name: str
    """The name under which screens, the public page and model cards show the run."""
    created: int
    """Unix time in seconds. It is part of the run id, so otherwise equal charters start different runs."""
    expires: int
    """The Unix time in seconds at which the run ends, unless an amendment extends it."""
    final_rounds: int = 0
    """Set by `tapestry run finish`: the run ends after this many rounds, counted from the one that first records the
    key, and the learning rate decays during them. With 0, no end is set."""
    scoring_seconds: int = 0
    """If above 0, the last round only scores the final model, and waits this long for a trainer to do so."""
    description: str = ""
    """What the run is for, in up to 1,000 characters. `tapestry charter show` and the public page show it."""
    contact: str = ""
    """How to reach the run's organisers, such as a mail address. It is shown beside the description."""
    install_from: str = ""
    """The git URL from which the run's page tells volunteers to install Tapestry. Peers never fetch it."""
    predecessor: Predecessor = Predecessor()
    page: str = ""
    """The address of the run's public page, which `tapestry status` shows. Peers never fetch it."""
    rests_after_plan: bool = False
    """Whether built-in trainers without `--max-rounds` stop once `lr_decay.tokens` are averaged into every fragment,
    until an amendment plans more or finishes the run. Otherwise they continue at a hundredth of the learning rate."""


class Recipe(_Part, frozen=True, kw_only=True):
    """The optimizer settings with which the built-in trainer makes its inner steps."""

    optimizer: Literal["adamw", "muon"] = "adamw"
    """`muon`: Muon for the matrices between embeddings and head, and AdamW for all else."""
    beta1: float = 0.9
    """AdamW's decay rate for the mean of the gradients."""
    beta2: float = 0.999
    """AdamW's decay rate for the square of the gradients."""
    decays_vectors: bool = True
    """Whether weight decay also applies to norms, biases and other vectors."""
    max_grad_norm: float = 0.0
    """Gradients are clipped to this global L2 norm. 0 turns clipping off."""
    warmup_steps: int = 0
    """The inner steps at the start of the run over which the learning rate rises to `training.inner_lr`. If
    `training.round_seconds` is set, the steps of all peers count together."""
    muon_momentum: float = 0.95
    """Muon's momentum coefficient."""


MAX_USUAL_ROUND_S = 300.0
"""A newcomer waits for about a round until its work counts, and a pause discards up to a round's steps."""
_MAX_EXTENSION_FACTOR = 8
WARM_UP_SHARE = 0.1
"""The largest share of a run's planned tokens that the warm-up may take."""
DECAY_SHARE = 0.2
"""The share of a run's planned tokens, at its end, over which the learning rate decays."""
MIN_SHARE = 0.01
"""The share of the learning rate that remains after the decay, so that peers which continue still learn."""


class RateDecay(_Part, frozen=True, kw_only=True):
    """The linear decay of the built-in trainer's learning rate, by rounds or by tokens. The lower rate applies."""

    from_round: int = 0
    """The round in which the decay begins. With 0, only `tokens` or `tapestry run finish` starts a decay."""
    rounds: int = 1
    """The number of rounds over which the rate falls to a hundredth of its peak, where it then stays."""
    tokens: int = 0
    """The planned tokens of all peers together, or 0 for no plan. The warm-up ends after a tenth of them at the latest,
    and the rate falls to a hundredth over their last fifth."""

    def share(self, now: float, tokens: int) -> float:
        """Return the share of the peak learning rate that applies at a point in the run.

        Args:
            now: The position in rounds. For example, 7.5 is halfway through round 7.
            tokens: The number of tokens that all peers have trained on so far.
        """
        by_rounds = 1.0
        if self.from_round:
            by_rounds = 1 - (now - self.from_round) / self.rounds
        by_tokens = 1.0
        if self.tokens:
            by_tokens = (1 - tokens / self.tokens) / DECAY_SHARE
        return max(MIN_SHARE, min(1.0, by_rounds, by_tokens))


class Training(_Part, frozen=True, kw_only=True):
    mode: Literal["diloco", "gradient"] = "diloco"
    """With `diloco`, peers average their weight changes. With `gradient`, they average gradients (open data only)."""
    inner_steps: int = 10
    """DiLoCo's H. A round has `inner_steps / fragments` steps, unless `round_seconds` or `target_tokens` is set."""
    target_tokens: int = 0
    """If above 0, rounds are timed to hold about this many tokens of all peers together, so fast peers make more steps.
    The first round still follows `inner_steps`, because no speeds are known yet."""
    late: Literal["carry", "drop"] = "carry"
    """Whether an update that came too late for its round goes into the next one or is dropped."""
    batch_size: int = 4
    """Sequences per inner step of the built-in trainer."""
    sequence_length: int = 256
    """Tokens per sequence of the built-in trainer. In a run without a tokenizer, each byte is a token."""
    inner_lr: float = 2e-3
    """Peak learning rate of the built-in trainer, for both AdamW and Muon."""
    inner_weight_decay: float = 0.1
    """The built-in trainer's decoupled weight decay. A schedule of the outer optimizer may scale it down."""
    recipe: Recipe = Recipe()
    fragments: int = 1
    """The model is split into this many fragments, and each round averages one of them (Streaming DiLoCo). More
    fragments reduce the traffic and the memory that a single round needs."""
    waits: bool = True
    """Whether a trainer waits for a round's result. If not, it trains on, and those steps count in the next round."""
    bos: bool = False
    """Whether every document and every sequence begins with the tokenizer's BOS token."""
    router_loss: bool = False
    """Whether a mixture of experts adds the load-balancing loss that its config specifies."""
    round_seconds: float = 0.0
    """The minimum time between two rounds with updates. With 0, rounds follow `target_tokens` or `inner_steps`."""
    fragment_layout: Literal["strided", "contiguous"] = "strided"
    """`strided` assigns the chunks to the fragments in turn. `contiguous` keeps neighbouring chunks together, so a
    cluster's job has to hand over only a few tensors in each round."""
    min_round_tokens: int = 0
    """If all peers together are too slow for this many tokens in `round_seconds`, rounds are extended to fit them, up
    to eight times that length or five minutes. The plan then takes hardly more rounds and traffic than its
    founder expected. With 0, tokens extend no round. This needs `run.rests_after_plan`."""
    min_round_steps: int = 0
    """For trainers of unknown speed. Rounds are extended, within the same limit, until half of the trainers make this
    many steps in one, and get each result within a quarter of the time between two averagings of those weights."""

    @property
    def due(self) -> Literal["seconds", "tokens", "steps"]:
        """The rule for when a round is due: after `round_seconds`, `target_tokens`, or everyone's `round_steps`."""
        if self.round_seconds:
            return "seconds"
        if self.target_tokens:
            return "tokens"
        return "steps"

    @property
    def round_steps(self) -> int:
        """The number of inner steps between two rounds, which is `inner_steps / fragments` rounded up."""
        return (self.inner_steps + self.fragments - 1) // self.fragments

    @property
    def longest_round_s(self) -> float:
        """The length of a timed round that is extended as far as possible."""
        if not (self.min_round_tokens or self.min_round_steps):
            return self.round_seconds
        return max(self.round_seconds, min(_MAX_EXTENSION_FACTOR * self.round_seconds, MAX_USUAL_ROUND_S))

    def round_s_at(self, tokens_per_s: float, wanted_s: float = 0.0) -> float:
        """Return the length of a timed round.

        Args:
            tokens_per_s: The speed of all peers together, or 0 if it is unknown.
            wanted_s: The length that the trainers ask for under `min_round_steps`.
        """
        needed_s = self.min_round_tokens / tokens_per_s if tokens_per_s else 0.0
        return min(max(self.round_seconds, needed_s, wanted_s), self.longest_round_s)


class Nesterov(_Part, frozen=True, kw_only=True, tag="nesterov", tag_field="kind"):
    """Outer SGD with Nesterov momentum (DiLoCo, arXiv 2311.08105)."""

    lr: float = 0.7
    """The outer learning rate. With 1 and no momentum, a round applies the plain mean of the updates."""
    momentum: float = 0.9
    """The share of the momentum vector that each outer step keeps. 0 turns momentum off."""
    full_lr_peers: int = 0
    """The number of equally weighted peers at which the outer rate reaches `lr`. The rate is 1 for a single peer and is
    interpolated linearly in between. 0 turns this scaling off."""
    state_dtype: Literal["float32", "bfloat16"] = "float32"
    """How the momentum is held, stored and sent. The step computes in float32 either way."""
    schedule: Literal["constant", "adaptive", "on_request"] = "constant"
    """With `adaptive`, `lr` and `momentum` are upper limits. The actual values, the inner rate and the weight decay
    depend on the number of peers and the run's length, and momentum fades with `lr_decay`. With `on_request`, a round
    takes the plain mean unless most [loops ask for momentum](../guides/frameworks.md#outer-momentum)."""


class AdamW(_Part, frozen=True, kw_only=True, tag="adamw", tag_field="kind"):
    """Outer AdamW (arXiv 1711.05101), with a constant rate."""

    lr: float = 1e-3
    """The outer learning rate."""
    beta1: float = 0.9
    """The decay rate for the mean of the averaged updates."""
    beta2: float = 0.95
    """The decay rate for their square."""
    eps: float = 1e-8
    """The term that is added to the denominator, so that it is never zero."""
    weight_decay: float = 0.1
    """The decoupled weight decay. Each outer step shrinks the weights by `lr` times this share."""


class PinnedOuter(_Part, frozen=True, kw_only=True, tag="plugin", tag_field="kind"):
    """An outer optimizer that each peer's operator installs as a [plug-in](../guides/plugins.md)."""

    name: str
    """Its entry point in the group `tapestry.outer_optimizers`."""
    version: str
    """The version that its class declares, which every peer must have installed."""
    digest: str
    """The hex digest of its self-test, which every peer must reproduce."""
    vectors: int
    """The number of its float32 state vectors."""
    lr: float
    """The learning rate that its class is given."""


class DeclaredOuter(_Part, frozen=True, kw_only=True, tag="declared", tag_field="kind"):
    """The trainers' own AdamW, Adam or SGD, in [mode `gradient`](../guides/frameworks.md#average-gradients). They
    declare its settings with every update, and each round's record has the median of those."""


Outer = Nesterov | AdamW | PinnedOuter | DeclaredOuter


Codec = CodecName


class PinnedCodec(_Part, frozen=True, kw_only=True):
    """A codec that each peer's operator installs as a [plug-in](../guides/plugins.md), with what its class declares."""

    name: str = ""
    """Its entry point in the group `tapestry.codecs`. It is empty unless `reduce.codec` is `plugin`."""
    version: str = ""
    """The version that its class declares, which every peer must have installed."""
    digest: str = ""
    """The hex digest of its self-test, which every peer must reproduce."""
    block_elements: int = 0
    """The number of elements that it encodes together as one block."""
    block_bytes: int = 0
    """The size of an encoded block."""
    max_norm_growth: float = 0.0
    """The factor by which encoding may lengthen a vector."""
    max_error_share: float = 0.0
    """The largest error of encoding a Gaussian vector, as a share of its length."""


CROSSING_MEMBERS = 3
"""The minimum number of members in a sum that crosses a border, unless it is masked or single updates may cross.

In a sum of two, each member can compute the other's update.
"""


class Reduce(_Part, frozen=True, kw_only=True):
    codec: Literal[Codec, "plugin"] = "int8"
    """The format in which peers send their updates, and regions their sums. Masked updates have their own format."""
    block_elements: int = 128
    """Elements per quantisation scale. `found` uses 128 for `int8` and `int2`, 64 for `int4` and 256 for `int3`."""
    result_codec: Literal["", Codec] = ""
    """The format in which the averaged results travel back. If it is empty, they use `codec`."""
    chunk_elements: int = 262_144
    """The size of the chunks into which updates are split. Each chunk is averaged by one peer, its owner."""
    levels: Literal[1, 2] = 2
    """2: regions reduce among themselves first, and only their sums cross a border; 1: all peers are one group."""
    max_rms: float = 10.0
    """An update is neither sent nor counted if the root mean square of any of its chunks exceeds this limit."""
    min_contributors: int = 3
    """The number of members that must contribute to a sum before it may leave its region. With several regions, a value
    below 3 requires `single_update_may_cross`, or `aggregation.across_regions`, under which it counts as 3."""
    single_update_may_cross: bool = False
    """Whether sums of fewer members may leave their region too, even a single peer's update."""
    verified: bool = False
    """Whether senders sign their chunks, and voters recompute a random fifth of the means from them. A mean then needs
    more than half of the round's weight. This replaces `aggregation.checked`."""
    plugin: PinnedCodec = PinnedCodec()

    @property
    def codec_name(self) -> str:
        """The name of the codec of updates, whether it is built in or a plug-in."""
        return self.plugin.name or self.codec

    @property
    def min_members(self) -> int:
        """The number of members that a sum must include before it may cross a border."""
        return 1 if self.single_update_may_cross else max(CROSSING_MEMBERS, self.min_contributors)


class Mean(_Part, frozen=True, kw_only=True, tag="mean", tag_field="kind"):
    """The owner of each chunk sees the individual updates of its region and averages them."""

    guarded: bool = False
    """Whether owners clip updates to a multiple of the median norm, and exclude noise and contradicting updates."""
    checked: bool = False
    """Whether receivers check each mean against inner products that its owner signs. It requires `guarded`. New runs
    have `reduce.verified` instead."""


class SecureSum(_Part, frozen=True, kw_only=True, tag="secure_sum", tag_field="kind"):
    """Secure aggregation: updates are masked, and owners of chunks see only sums."""

    bits: int = 8
    """The most bits of a quantised element before it is masked. With `group_size`, peers take as many levels as let
    their group's sum fit into one byte. Without it, the sum of all peers has to fit into 16 bits."""
    block_elements: int = 4096
    """The number of elements that share one quantisation range. It must be a power of two."""
    initial_rms: float = 0.01
    """The root mean square that round 1 expects of every block. Later rounds expect that of the last mean."""
    floor_rms: float = 1e-5
    """The smallest root mean square that is expected of a block."""
    kappa: float = 8.0
    """Elements are clipped at this multiple of the expected root mean square. The excess joins the next update."""
    floor_steps: int = 0
    """If above 0, all ranges have a floor that follows the size of the whole mean, so that weights which only one
    member trains are not clipped. The floor is at most this many times `training.inner_lr`."""
    across_regions: bool = False
    """False: each region masks its own sum, which crosses borders like a mean. True: all members of a round mask
    together, so only masked data crosses a border."""
    group_size: int = 0
    """If above 0, peers mask in groups of at most this many (3 to 16), and send one byte per element. A group's sum
    then survives dropouts, and attempts leave out a member that spoils the sums. This requires `reduce.verified`.
    With 0, elements take two bytes, and the loss of any peer ends the attempt."""
    peers_per_member: int = 0
    """If above 0, every member has the same weight and belongs to one group, however many peers it runs. At most this
    many of them (up to 16) share that weight in a round, and further ones take turns. This requires `group_size`.
    With 0, each peer counts by itself, so a member with many peers can inflate or stop the sums."""


Aggregation = Mean | SecureSum


class Weights(_Part, frozen=True, kw_only=True):
    policy: Literal["uniform", "tokens"] = "uniform"
    """Whether updates count equally in the mean, or by their tokens."""
    cap_percent: int = 100
    """The largest share of a round's total weight, in per cent, that the peers of one member may have."""
    audited: bool = False
    """Whether updates are spot-checked against the run's text. A peer that fails gets no credit for its tokens. In
    rounds with four or more trainers, a volunteer that has not yet passed counts for at most the median."""
    bounded_claims: bool = False
    """Whether a peer's claims about its tokens and its link gain it only a capped weight and at most half of the
    chunks. This has no effect in a run of one member without volunteers, whose peers are all trusted."""
    round_tokens: int = 0
    """The planned tokens of all peers in one round. With `bounded_claims`, the learning rate's schedule counts at most
    four times as many for a round. With 0, it counts at most a hundredth of `lr_decay.tokens`."""

    @property
    def cap(self) -> Fraction:
        """`cap_percent` as an exact fraction."""
        return Fraction(self.cap_percent, 100)


class Deadlines(_Part, frozen=True, kw_only=True):
    """A phase of a round times out after the median of its earlier durations plus `mad_factor` times their median
    absolute deviation. That deadline is kept between `floor_s` and `ceiling_s` seconds."""

    floor_s: float = 2.0
    """The shortest deadline of a phase, in seconds. Raise it if a very distant peer misses most rounds."""
    ceiling_s: float = 60.0
    """The longest deadline of a phase, in seconds."""
    mad_factor: float = 6.0
    """How many median absolute deviations a phase may take beyond its median. More waits longer for slow peers."""
    slowest_bps: int = 0
    """The slowest link that rounds wait for, in bits per second. The floor and the ceiling then grow with the size of
    the model, although a silent peer is dropped sooner. With 0, they are the same for every model."""
    fastest_bps: int = 1_000_000_000
    """Links count as at most this fast when chunks and deadlines are assigned, because CPUs limit faster ones."""

    @property
    def are_scaled(self) -> bool:
        """Whether the deadlines grow with the model's size, as they do in every charter that names its slowest link.

        Scaled deadlines may be very long, so in such a run peers also probe whoever they wait for, and drop a silent
        peer early. With fixed deadlines, only a broken stream or a timeout reveals a dead peer.
        """
        return self.slowest_bps > 0


MEASURED_DEADLINES = Deadlines(slowest_bps=10_000_000)
"""The deadlines that new charters get."""


class Quorum(_Part, frozen=True, kw_only=True):
    kind: Literal["majority", "available", "committee"] = "majority"
    """With `majority`, a round needs more than half of the votes, counted by member, so a minority pauses. With
    `committee`, only three peers of the last round vote, or one in a small swarm. With `available` (open runs and open
    data only), any peers that are present continue, and the chain with more contributions wins after a partition.
    `available` is deprecated."""
    island: bool = True
    """Whether a peer without a quorum trains on locally until it is back. `training.late` decides about those steps."""
    spread: bool = False
    """Whether a committee prefers voters at different IP addresses. With ten or more peers, it can then have five."""
    faults: int = 0
    """How many members may lie or misbehave without forking or stopping the run. With N votes, a round needs more than
    (N + `faults`) / 2 of them, and at most (N - 1) / 3 faults are tolerated. With 0, only crashes are."""


class NoFloor(_Part, frozen=True, kw_only=True, tag="none", tag_field="kind"):
    """No member scores a candidate base before it becomes the Shared Base."""


class QualityVotes(_Part, frozen=True, kw_only=True, tag="votes", tag_field="kind"):
    """Members score every candidate base on their own held-out data before it is committed. If more than half of them
    reject it, the round leaves the base as it was."""

    tolerance_percent: float = 1.0
    """A member rejects a candidate whose loss exceeds the current base's by more than this, beyond sampling noise."""
    silence: Literal["accept", "reject"] = "accept"
    """How a member without a vote is counted."""


Quality = NoFloor | QualityVotes


class Admission(_Part, frozen=True, kw_only=True):
    kind: Literal["member", "mixed", "open"] = "member"
    """`member`: every peer needs a passport signed by a member. `open`: volunteers sign their own, and all of them
    together are the one member "open". `mixed`: members' peers and volunteers, in a run that members govern."""
    volunteers: Literal["vote", "train"] = "vote"
    """With `vote`, volunteers can become voters and leaders. With `train`, only the peers that a member has admitted
    can, and in a run with spot checks the unchecked volunteers together have a capped weight. A run whose invite is
    public needs `train`, because anybody can make any number of keys."""


class Governance(_Part, frozen=True, kw_only=True):
    amend_threshold: int = 0
    """The number of members that must sign an amendment, or the revocation of somebody else's key. 0 means more than
    two thirds of the current members."""
    ordered_log: bool = False
    """Whether the order of the records alone decides which amendments, revocations and key changes are valid. `found`
    always sets it. An earlier run adopts it with an amendment, and cannot go back."""


class Privacy(_Part, frozen=True, kw_only=True):
    delta: float = 1e-6
    """The delta of (epsilon, delta)-differential privacy. Keep it well below 1 / a member's number of examples."""
    epsilon: float = 0.0
    """If above 0, every peer must train with differential privacy within this budget. With 0, each member decides."""
    noise_multiplier: float = 0.0
    """The noise that members use under `epsilon` if their policy has no `[dp]` table."""


class Corpus(_Part, frozen=True, kw_only=True):
    """A corpus is open text, packed as token shards, which peers pass on to each other."""

    name: str
    """The name under which screens and scores show the corpus."""
    digest: str
    """Hex BLAKE3 of its contents (`swarm.corpora.contents`), by which every piece of every file can be checked."""
    bytes: int
    """The total size of the corpus's files."""
    tokens: int
    """The number of tokens in all its shards."""
    licences: tuple[str, ...]
    """The licences of the corpus's data sets, as their policy wrote them."""
    share: float = 0.0
    """The share of every peer's sequences that comes from this corpus. If all are 0, the shards are pooled."""
    conversations: int = 0
    """The number of documents in the corpus that are conversations."""
    replay: bool = False
    """Whether this is general text against forgetting, which peers with data of their own mix in at its share too."""


class Data(_Part, frozen=True, kw_only=True):
    licences: tuple[str, ...] = ()
    """The licences under which data may train the Shared Base, spelt as in policies. An empty list allows all."""
    corpora: tuple[Corpus, ...] = ()
    """Peers without data of their own train on these corpora, which must all use the run's tokenizer."""

    @property
    def replay(self) -> Corpus | None:
        """The replay corpus, if the run has one."""
        return next((corpus for corpus in self.corpora if corpus.replay), None)

    @property
    def main_corpora(self) -> tuple[Corpus, ...]:
        """The corpora that are not replay. If there are none, every peer needs data of its own."""
        return tuple(corpus for corpus in self.corpora if not corpus.replay)


class Region(_Part, frozen=True, kw_only=True):
    name: str
    """The name by which messages and audits refer to the region."""
    jurisdictions: tuple[str, ...]
    """The countries between which individual updates may travel, as ISO 3166 alpha-2 codes."""


class Member(_Part, frozen=True, kw_only=True):
    name: str
    """The name by which passports, commands and screens refer to the member."""
    key: PeerId
    """The member's first key, written as a peer id. It signs passports and never runs a peer. It stays in the charter
    when `tapestry run rekey` replaces it."""
    recovery_key: PeerId = PeerId("")
    """A second key that can replace the first, even if that is lost or stolen. No amendment can change it."""
    recovery_signature: str = ""
    """The member's signature on `recovery_key`, in hex. An amendment that introduces a recovery key needs it."""


class Founders(_Part, frozen=True, kw_only=True):
    keys: tuple[PeerId, ...]
    """The public keys that may sign this charter."""
    threshold: int
    """Signatures needed before the charter is valid."""
    opening_key: PeerId = PeerId("")
    """The key with which a bootstrap node that keeps no model appoints the peer that begins the run. It can sign
    nothing else, and expires once the run is under way."""


class Genesis(_Part, frozen=True, kw_only=True):
    peers: tuple[PeerId, ...]
    """The ids of the peers that vote on round 1."""
    witnesses: tuple[PeerId, ...] = ()
    """The ids of peers that vote but take no part in averaging."""
    members: tuple[str, ...] = ()
    """The member to which each of `peers` belongs, in the same order, because votes are counted by member. A peer with
    "" or without an entry has a whole vote in round 1. In later rounds, its passport names its member."""


class Charter(_Part, frozen=True, kw_only=True):
    """The payload that founders sign; `swarm.charter.signing.run_id` hashes it."""

    version: Literal[1] = 1
    """The version of the charter's format."""
    needs: str = ""
    """The oldest release that can read this charter, such as "0.2". If it is empty, every release can. An
    amendment may raise it, and every peer must then run that release or a later one."""
    run: RunTable
    model: Model
    training: Training = Training()
    lr_decay: RateDecay = RateDecay()
    outer: Outer = Nesterov()
    reduce: Reduce = Reduce()
    aggregation: Aggregation = Mean()
    weights: Weights = Weights()
    deadlines: Deadlines = Deadlines()
    quorum: Quorum = Quorum()
    quality: Quality = NoFloor()
    admission: Admission = Admission()
    governance: Governance = Governance()
    privacy: Privacy = Privacy()
    data: Data = Data()
    regions: tuple[Region, ...]
    members: tuple[Member, ...]
    founders: Founders
    genesis: Genesis

    @property
    def admits_volunteers(self) -> bool:
        """Whether peers may sign their own passports."""
        return self.admission.kind != "member"

    @property
    def is_public(self) -> bool:
        """Whether anybody may join as a volunteer, but only admitted peers vote and lead."""
        return self.admits_volunteers and self.admission.volunteers == "train"

    @property
    def volunteers_may_vote(self) -> bool:
        """Whether anybody may join as a volunteer, and then become a voter."""
        return self.admits_volunteers and self.admission.volunteers == "vote"

    @property
    def has_unique_initial_weights(self) -> bool:
        """Whether the initial weights came from a folder or an earlier run, so that peers have to keep them."""
        return self.model.is_from_folder or bool(self.run.predecessor.run_id)

    @property
    def has_declared_optimizer(self) -> bool:
        """Whether each round makes one step of the trainers' own optimizer on their mean gradient."""
        return isinstance(self.outer, DeclaredOuter)

    @property
    def has_momentum_on_request(self) -> bool:
        """Whether a round has outer momentum only if its trainers ask for it."""
        return isinstance(self.outer, Nesterov) and self.outer.schedule == "on_request"

    @property
    def masks_in_groups(self) -> bool:
        """Whether sums are secure, and made in groups that survive dropouts (`aggregation.group_size`)."""
        return isinstance(self.aggregation, SecureSum) and self.aggregation.group_size > 0

    @property
    def peers_per_member(self) -> int:
        """How many peers may share a member's weight in a secure sum, or 0 if means count every peer by itself."""
        return self.aggregation.peers_per_member if isinstance(self.aggregation, SecureSum) else 0

    @property
    def refuses_short_updates(self) -> bool:
        """Whether secure sums take only updates with half of the planned steps: in groups, or without waiting."""
        return isinstance(self.aggregation, SecureSum) and (self.masks_in_groups or not self.training.waits)

    @property
    def leaves_out_slow_members(self) -> bool:
        """Whether a round may fall due before a slow member has made the steps that a secure sum demands."""
        return self.refuses_short_updates and self.training.due == "seconds"

    @property
    def bounds_claims(self) -> bool:
        """Whether `weights.bounded_claims` is set, and there are several parties to protect from each other."""
        return self.weights.bounded_claims and (self.admits_volunteers or len(self.members) > 1)

    @property
    def shared(self) -> frozenset[str]:
        """The digests of everything that peers may serve to each other: corpora, model files and frozen weights."""
        digests = [self.model.files_digest, self.model.adapter.frozen_digest]
        digests += [corpus.digest for corpus in self.data.corpora]
        return frozenset(digest for digest in digests if digest)

    @property
    def jurisdictions(self) -> tuple[str, ...]:
        """The country codes of all regions."""
        return tuple(code for region in self.regions for code in region.jurisdictions)

    def region_of(self, jurisdiction: str) -> str | None:
        """Return the name of the region that contains a jurisdiction, or None if there is none."""
        for region in self.regions:
            if jurisdiction in region.jurisdictions:
                return region.name
        return None

"""The fields of a charter: everything that changes the maths or the rules of a run, and nothing else.

Pure data. The limits and the consistency rules are in `rules.py`, signing in `signing.py`, files in `files.py`. Every
peer of a run holds the same charter. Settings that differ between machines are in the peer's own configuration.
"""

from fractions import Fraction
from typing import Literal

import msgspec

from swarm.charter.model import Model
from swarm.identity.peer_id import PeerId


# frozen and kw_only are inherited; they are repeated below because type checkers do not see that.
class _Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A table of the charter. Unknown keys are refused, so that a typo never weakens a rule."""


class RunTable(_Part, frozen=True, kw_only=True):
    name: str
    created: int
    """Unix seconds. Two charters with the same text but other times are two runs."""
    expires: int
    """Unix seconds; from then on the charter is refused."""
    final_rounds: int = 0
    """Rounds from the record that first carries this key to the run's last record, both included; 0: no end is set. The
    learning rate falls in them. Only an amendment sets it."""
    scoring_seconds: int = 0
    """If above 0, the last round only scores the final model, and waits this long for a trainer to do so."""
    description: str = ""
    contact: str = ""
    install_from: str = ""
    """A git URL of Tapestry. Like `description` and `contact`, it is only shown on the run's page."""


class Recipe(_Part, frozen=True, kw_only=True):
    """How the built-in trainer makes an inner step. Every default is that of the first release."""

    optimizer: Literal["adamw", "muon"] = "adamw"
    """`muon`: Muon for the matrices between embeddings and head, and AdamW for all else."""
    beta1: float = 0.9
    beta2: float = 0.999
    """`beta1` and `beta2` are AdamW's decay rates for the mean and the square of the gradients."""
    decays_vectors: bool = True
    """Whether weight decay also applies to norms, biases and other vectors."""
    max_grad_norm: float = 0.0
    """A gradient with a larger norm, over all parameters, is scaled down to it; 0: never."""
    warmup_steps: int = 0
    """Inner steps, from the run's first on, in which the learning rate rises to `training.inner_lr`. Where rounds are
    due after seconds, the steps of all peers count together."""
    muon_momentum: float = 0.95
    """Muon's momentum coefficient."""


WARM_UP_SHARE, DECAY_SHARE = 0.1, 0.2
"""Shares of a run's planned tokens: the most for the warm-up, and that of the decay."""
LEAST_SHARE = 0.01
"""Of the learning rate after its decay: peers that go on still learn."""


class RateDecay(_Part, frozen=True, kw_only=True):
    """The end of a run, in which the built-in trainer's learning rate falls in a straight line."""

    from_round: int = 0
    """The first round in which the rate falls; 0: it never falls."""
    rounds: int = 1
    """Rounds in which the rate falls to a hundredth. It stays there."""
    tokens: int = 0
    """Planned tokens of all peers together; 0: no plan. By the tokens on record, warm-up ends after a tenth of them at
    the latest, and the rate falls to a hundredth in their last fifth."""

    def share(self, now: float, tokens: int) -> float:
        """The share of the rate that is left. `now` is in rounds: 7.5 is half way through the seventh."""
        by_rounds = 1 - (now - self.from_round) / self.rounds if self.from_round else 1.0
        by_tokens = (1 - tokens / self.tokens) / DECAY_SHARE if self.tokens else 1.0
        return max(LEAST_SHARE, min(1.0, by_rounds, by_tokens))


class Training(_Part, frozen=True, kw_only=True):
    mode: Literal["diloco", "gradient"] = "diloco"
    """`diloco`: inner steps, then the pseudo-gradient; `gradient`: accumulated gradients (open data only)."""
    inner_steps: int = 10
    """Inner steps (or, in `gradient` mode, micro-batches) between two rounds."""
    target_tokens: int = 0
    """Tokens after which the swarm ends a round: all peers stop at about the same time, fast ones after more inner
    steps. 0: every peer makes `inner_steps`, however long they take; so does the first round, when no pace is known."""
    late: Literal["carry", "drop"] = "carry"
    """Whether an update that came too late for its round goes into the next one or is dropped."""
    batch_size: int = 4
    """Sequences per inner step of the built-in trainer."""
    sequence_length: int = 256
    """Bytes per sequence of the built-in trainer; tokens, where the charter names a tokenizer."""
    inner_lr: float = 2e-3
    """Peak learning rate of the built-in trainer, for both AdamW and Muon."""
    inner_weight_decay: float = 0.1
    recipe: Recipe = Recipe()
    fragments: int = 1
    """Fragments of the model, of which a round averages one. Rounds are as many times more frequent, so each fragment
    is averaged after `inner_steps`, and a round sends and holds so much less."""
    waits: bool = True
    """Whether a trainer waits for a round's result. If not, it trains on, and those steps count in the next round."""
    bos: bool = False
    """Whether every document and every sequence begins with the tokenizer's BOS token."""
    router_loss: bool = False
    """Whether the loss has the load-balancing term that the config of a mixture of experts asks for."""
    round_seconds: float = 0.0
    """The least time from one round of updates to the next; 0: a round is due after its steps or tokens."""
    fragment_layout: Literal["strided", "contiguous"] = "strided"
    """`strided`: a fragment is every P-th chunk. `contiguous`: it has neighbouring chunks, and so touches few tensors,
    which a cluster's job can hand over by themselves."""

    @property
    def due(self) -> Literal["seconds", "tokens", "steps"]:
        """When a round is due: after `round_seconds`, after `target_tokens`, or after everybody's `round_steps`."""
        return "seconds" if self.round_seconds else "tokens" if self.target_tokens else "steps"

    @property
    def round_steps(self) -> int:
        """Inner steps between two rounds."""
        return -(-self.inner_steps // self.fragments)


class Nesterov(_Part, frozen=True, kw_only=True, tag="nesterov", tag_field="kind"):
    """Outer SGD with Nesterov momentum (DiLoCo, arXiv 2311.08105)."""

    lr: float = 0.7
    momentum: float = 0.9
    full_lr_peers: int = 0
    """A mean of so many equal peers takes the rate `lr`. A lone peer's takes 1, and the rate rises in a straight line
    between them. 0: the rate is always `lr`."""
    state_dtype: Literal["float32", "bfloat16"] = "float32"
    """How the momentum is held, stored and sent. The step computes in float32 either way."""
    schedule: Literal["constant", "adaptive"] = "constant"
    """`adaptive`: `lr` and `momentum` are upper limits. Each round's values, and the trainers' weight decay, follow the
    peers on record and the run's length, and momentum fades with `lr_decay` (`swarm.chain.schedule`)."""


class AdamW(_Part, frozen=True, kw_only=True, tag="adamw", tag_field="kind"):
    """Outer AdamW (arXiv 1711.05101); the usual choice in `gradient` mode."""

    lr: float = 1e-3
    beta1: float = 0.9
    beta2: float = 0.95
    eps: float = 1e-8
    weight_decay: float = 0.1


Outer = Nesterov | AdamW


Codec = Literal["float32", "bfloat16", "int8", "int4", "int3", "int2"]
BLOCK_ELEMENTS = {"int8": 128, "int4": 64, "int3": 256, "int2": 128}
"""The block size of each codec that has blocks, chosen by measurement (`tapestry bench blocks`)."""
RESULT_CODECS: dict[str, Codec] = {"int2": "int3"}
"""The codec of results that goes with a codec of updates, where it is another one. The errors of updates nearly cancel
in the mean; nothing lessens those of results."""


CROSSING_MEMBERS = 3
"""The fewest members in a sum that crosses a border, unless it is masked or the charter lets single updates cross. In a
sum of two, each member sees the other's update."""


class Reduce(_Part, frozen=True, kw_only=True):
    codec: Codec = "int8"
    """The codec of parts and of regions' sums."""
    block_elements: int = 128
    """Elements that share one scale in `int8`, `int4`, `int3` and `int2`; good values are in `BLOCK_ELEMENTS`."""
    result_codec: Literal["", "float32", "bfloat16", "int8", "int4", "int3", "int2"] = ""
    """The codec of results, in blocks of `BLOCK_ELEMENTS`; empty: that of parts."""
    chunk_elements: int = 262_144
    """Elements that one owner reduces at a time."""
    levels: Literal[1, 2] = 2
    """2: regions reduce among themselves first, and only their sums cross a border; 1: all peers are one group."""
    max_rms: float = 10.0
    """The largest root mean square of a part's chunk. An update above it is neither sent nor counted."""
    min_contributors: int = 3
    """Members that a sum must hold to cross a border. Over several regions, less than 3 needs
    `single_update_may_cross`."""
    single_update_may_cross: bool = False
    """Whether sums of fewer members may cross a border too, even single updates. Every screen then says so."""

    @property
    def least_members(self) -> int:
        """The fewest members of a sum that may cross a border, whatever the region."""
        return 1 if self.single_update_may_cross else max(CROSSING_MEMBERS, self.min_contributors)


class Mean(_Part, frozen=True, kw_only=True, tag="mean", tag_field="kind"):
    """Owners of chunks read the single updates of their region and average them."""

    guarded: bool = False
    """Whether owners limit each update to a multiple of the median length, and leave out contradicting ones."""
    checked: bool = False
    """Whether owners sign the inner product of each update with their mean, and receivers check them. Needs guards."""


class SecureSum(_Part, frozen=True, kw_only=True, tag="secure_sum", tag_field="kind"):
    """Owners of chunks see sums only: updates are masked, 16 bits per element (docs/explanations/protocol.md)."""

    bits: int = 8
    """Bits of a quantised element before it is masked. The sum of all peers has to fit into 16."""
    block_elements: int = 4096
    """Elements that share one range; a power of two."""
    initial_rms: float = 0.01
    """The root mean square that round 1 expects of every block. Later rounds expect that of the last mean."""
    floor_rms: float = 1e-5
    """The least root mean square that is expected of a block."""
    kappa: float = 8.0
    """Elements are clipped at so many times the expected value. The clipped rest goes into the next update."""
    across_regions: bool = False
    """False: each region masks its own sum, which crosses borders like a mean. True: all members of a round mask
    together, so only masked data crosses a border."""


Aggregation = Mean | SecureSum


class Weights(_Part, frozen=True, kw_only=True):
    policy: Literal["uniform", "tokens"] = "uniform"
    """Whether updates count equally in the mean, or by their tokens."""
    cap_percent: int = 100
    """The largest share of a round, in per cent, that one member may have. Renormalising never raises it."""
    audited: bool = False
    """Whether volunteers earn more than a newcomer's weight only by audits on the run's text (`swarm.node.audits`)."""

    @property
    def cap(self) -> Fraction:
        return Fraction(self.cap_percent, 100)


class Deadlines(_Part, frozen=True, kw_only=True):
    """A deadline is median + mad_factor x MAD of earlier times, between floor and ceiling."""

    floor_s: float = 2.0
    ceiling_s: float = 60.0
    mad_factor: float = 6.0
    slowest_bps: int = 0
    """Bits a second of the slowest link that rounds wait for. The ceiling then grows with the bytes of the model, and a
    silent peer is given up before it. 0: the ceiling is the same for every size."""
    fastest_bps: int = 1_000_000_000
    """Faster links count as this fast, for their share of the chunks and for deadlines: processors limit them."""


MEASURED_DEADLINES = Deadlines(slowest_bps=10_000_000)
"""The deadlines that new charters get."""


class Quorum(_Part, frozen=True, kw_only=True):
    kind: Literal["majority", "available", "committee"] = "majority"
    """`majority`: more than half of the electorate commits, and a minority pauses. `available`: the peers that are
    there go on, and after a partition the chain with more weight wins (runs open to all, with `open` data only).
    `committee`: three peers of the last roster vote, or one (`swarm.chain.committee`)."""
    island: bool = True
    """Whether a peer without a quorum trains on locally until it is back. `training.late` decides about those steps."""
    spread: bool = False
    """Whether a committee's voters are spread over IP addresses, and large rosters have five."""


class NoFloor(_Part, frozen=True, kw_only=True, tag="none", tag_field="kind"):
    """No member scores a candidate base before it becomes the Shared Base."""


class QualityVotes(_Part, frozen=True, kw_only=True, tag="votes", tag_field="kind"):
    """Members score every candidate base on their own held-out data before it is committed. If more than half of them
    reject it, the round leaves the base as it was."""

    tolerance_percent: float = 1.0
    """Per cent by which the candidate's loss may exceed the current base's before a member rejects it."""
    silence: Literal["accept", "reject"] = "accept"
    """How a member without a vote is counted."""


Quality = NoFloor | QualityVotes


class Admission(_Part, frozen=True, kw_only=True):
    kind: Literal["member", "mixed", "open"] = "member"
    """`member`: every peer needs a passport signed by a member. `open`: volunteers sign their own, and all of them
    together are the one member "open". `mixed`: members' peers and volunteers, in a run that members govern."""


class Governance(_Part, frozen=True, kw_only=True):
    amend_threshold: int = 0
    """Members that must sign an amendment, or the revocation of a key that is not their own; 0: more than two thirds of
    those in force."""


class Privacy(_Part, frozen=True, kw_only=True):
    delta: float = 1e-6
    """The delta of (epsilon, delta)-differential privacy. Keep it well below 1 / a member's number of records."""
    epsilon: float = 0.0
    """Every peer trains with differential privacy, and spends at most this; 0 leaves that to each member."""
    noise_multiplier: float = 0.0
    """The noise that members use under `epsilon` if their policy has no `[dp]` table."""


class Corpus(_Part, frozen=True, kw_only=True):
    """Open text that the run itself provides as token shards. Peers pass them on to each other."""

    name: str
    digest: str
    """Hex BLAKE3 of its contents (`swarm.corpora.contents`), by which every piece of every file can be checked."""
    bytes: int
    """The total size of the corpus's files."""
    tokens: int
    licences: tuple[str, ...]
    """The licences of the corpus's data sets, as their policy wrote them."""
    share: float = 0.0
    """The corpus's weight in every peer's sequences. 0 for all corpora: their shards are dealt as one set."""
    conversations: int = 0
    """Its documents that are conversations. The field keeps out releases that cannot read their shards."""


class Data(_Part, frozen=True, kw_only=True):
    licences: tuple[str, ...] = ()
    """Licences of data that may train the Shared Base, as policies write them; empty: any."""
    corpora: tuple[Corpus, ...] = ()
    """Text for peers without data of their own. All corpora have the tokens of `model.tokenizer_digest`."""


class Region(_Part, frozen=True, kw_only=True):
    name: str
    jurisdictions: tuple[str, ...]
    """ISO 3166 alpha-2 codes."""


class Member(_Part, frozen=True, kw_only=True):
    name: str
    key: PeerId
    """The member's root key, written as a peer id. It signs passports and never runs a peer."""


class Founders(_Part, frozen=True, kw_only=True):
    keys: tuple[PeerId, ...]
    """The public keys that may sign this charter."""
    threshold: int
    """Signatures needed before the charter is valid."""


class Genesis(_Part, frozen=True, kw_only=True):
    peers: tuple[PeerId, ...]
    """The electorate of round 1."""
    witnesses: tuple[PeerId, ...] = ()
    """Peers that vote and never reduce."""
    members: tuple[str, ...] = ()
    """The member of each of `peers`, in their order, since votes count by member. A peer with "" or without an entry is
    a member of its own in round 1. From then on passports name its member."""


class Charter(_Part, frozen=True, kw_only=True):
    """The payload that founders sign; `swarm.charter.signing.run_id` hashes it."""

    version: Literal[1] = 1
    needs: str = ""
    """The oldest release whose peers can read this charter, such as "0.2"; empty: the first release."""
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
    def shared(self) -> frozenset[str]:
        """Digests of the corpora, of the model's files and of its frozen weights, which peers may pass on."""
        of_model = (self.model.files_digest, self.model.adapter.frozen_digest)
        return frozenset(filter(None, (*of_model, *(corpus.digest for corpus in self.data.corpora))))

    @property
    def jurisdictions(self) -> tuple[str, ...]:
        return tuple(code for region in self.regions for code in region.jurisdictions)

    def region_of(self, jurisdiction: str) -> str | None:
        """None if the charter has no region for the jurisdiction."""
        return next((region.name for region in self.regions if jurisdiction in region.jurisdictions), None)

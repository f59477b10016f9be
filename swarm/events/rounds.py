"""Defines the events of training, of the data policy, and of rounds and their checks."""

from typing import Literal

from swarm.events.base import Event


class TrainerReady(Event, frozen=True, kw_only=True):
    """The trainer has built its model and connected to the node. `detail` describes its sandbox in words."""

    isolation: str
    """The level of the trainer's sandbox (`swarm.sandbox.levels`)."""
    detail: str


UNKNOWN_LOSS = float("nan")
"""The loss if a trainer reports none, or one that is not finite. JSON has no NaN, so the field is then left out."""


class TrainingProgress(Event, frozen=True, kw_only=True, omit_defaults=True):
    """The trainer's periodic report. `step` and `tokens` count from its last update."""

    round: int
    step: int
    loss: float = UNKNOWN_LOSS
    tokens: int
    tokens_per_s: float


class UpdateReady(Event, frozen=True, kw_only=True, omit_defaults=True):
    """The trainer has handed over its update for a round. `loss` is the last training loss that it reported."""

    round: int
    tokens: int
    loss: float = UNKNOWN_LOSS
    steps: int


class LossJumped(Event, frozen=True, kw_only=True):
    """The recorded held-out loss of `round` is far higher than that of `good_round`."""

    round: int
    loss: float
    good_round: int
    good_loss: float


class LossStalled(Event, frozen=True, kw_only=True):
    """The recorded held-out loss has stayed flat or crept upward from `good_round` to `round`."""

    round: int
    loss: float
    good_round: int
    good_loss: float


class FinalLoss(Event, frozen=True, kw_only=True):
    """The last held-out loss on the records of a finished run."""

    round: int
    loss: float
    is_final: bool
    """False if the model has changed after `round`, and no trainer has scored it since."""
    better: tuple[int, float] | None
    """An earlier round with a lower loss, and that loss."""


class LossRecovered(Event, frozen=True, kw_only=True):
    """A jump or stall of the held-out loss is over, because the run was rolled back or the loss has fallen."""

    round: int


class TokensLimited(Event, frozen=True, kw_only=True):
    """Several recent rounds have claimed more tokens than the schedule counts. Only members' peers report this."""

    round: int
    claimed_tokens: int
    counted_tokens: int


class HeldOutLoss(Event, frozen=True, kw_only=True):
    """The loss of a Shared Base on text that this peer never trains on."""

    round: int
    """The round that produced this base, or 0 for the initial weights."""
    loss: float
    """The loss in nats per token, like that of inner steps."""


class PrivacySpent(Event, frozen=True, kw_only=True):
    """The privacy budget spent on this peer's data, over all rounds. It accompanies each update."""

    round: int
    unit: str
    """The kind of example that is protected: "sequence", "document" or "conversation"."""
    epsilon: float
    delta: float
    budget: float
    """The epsilon at which training stops."""
    noise_multiplier: float
    max_grad_norm: float
    steps: int
    accountant: str


class PrivacyBudgetSpent(Event, frozen=True, kw_only=True):
    """One more step would exceed the privacy budget, so this peer stops training. It still receives results."""

    round: int
    epsilon: float
    budget: float


class UpdateDenied(Event, frozen=True, kw_only=True):
    """The policy or the charter forbids this round's update, so it does not leave the peer."""

    round: int
    code: str
    """A reason code from the table "Policies and outgoing data". A code never changes its meaning."""
    reason: str
    policy: str = ""
    """The hex digest of the policy that denied it."""


class PolicyInForce(Event, frozen=True, kw_only=True):
    """The policy that binds this peer's updates from here on. The ledger has an entry with the same digest."""

    policy: str
    """The hex SHA-256 of the policy file's canonical form. It is empty if there is no such file."""
    label: str
    """The strictest label of this peer's data."""
    uses: tuple[str, ...]
    """The uses that are allowed for all of this peer's data."""
    privacy: tuple[str, ...]
    """The protections that the policy demands and that are in force."""
    datasets: int


class UpdateLate(Event, frozen=True, kw_only=True):
    """The swarm committed a round without this peer's update. The charter says whether the update is kept."""

    round: int
    tokens: int
    kept: bool
    """Whether the steps go into the next round. Otherwise they are dropped."""
    reason: str


class RoundPlanned(Event, frozen=True, kw_only=True):
    """How long this peer trains for a round, so that the swarm meets its token target and all peers end in time."""

    round: int
    seconds: float
    swarm_tokens_per_s: float


class RunProgress(Event, frozen=True, kw_only=True, omit_defaults=True):
    """The run's progress after `round`, and its expected pace. Each such event replaces the last one."""

    round: int
    tokens: int
    """The tokens on record."""
    planned_tokens: int = 0
    planned_rounds: int = 0
    """The round with which the charter's decay of the learning rate ends, or 0 if it plans none in rounds."""
    last_round: int = 0
    """The round after which a finishing run ends, and otherwise 0."""
    rests_after_plan: bool = False
    is_resting: bool = False
    trainers: int | None = None
    """The number of peers that train now, or None if the swarm is too large for this peer to know them all."""
    waited_s: float = 0.0
    """The time since the open round began, as far as this peer has seen. Records without updates do not end it."""
    round_s: float = 0.0
    """The expected length of the open round, or 0 if it is unknown."""
    unextended_round_s: float = 0.0
    """The charter's `round_seconds`."""
    remaining_s: float | None = None
    """The estimated time from the beginning of the open round to the planned end, if it is known."""
    needed_for: Literal["", "quorum", "secure sums", "training"] = ""
    """What the run would lack without this peer. It is empty if the run would continue."""


class TrainerSetUp(Event, frozen=True, kw_only=True):
    """The built-in trainer's device and settings. It is repeated if its micro-batch, mode or precision changes."""

    device: str
    """The type of device as torch names it: "cpu", "cuda" (also for ROCm), "mps" or "xpu"."""
    name: str
    memory_bytes: int
    precision: str
    """The precision of the forward and backward pass: "fp32", "bf16" or "fp16" (with loss scaling)."""
    micro_batch: int
    """The number of sequences in memory at once. Gradients are accumulated over the micro-batches of a batch."""
    batch: int
    reason: str
    rung: str = "float32"
    """The memory mode, which says how the trained weights are held: "float32", "lean" or "streamed"."""


class StepsSkipped(Event, frozen=True, kw_only=True):
    """Inner steps were skipped because their loss or gradient was not finite. Repeats are reported less often."""

    round: int
    steps: int
    """The number of steps skipped since the trainer started."""
    in_a_row: int
    """The number of steps skipped since the last one that succeeded."""


class AttemptStarted(Event, frozen=True, kw_only=True):
    """This peer has begun an attempt to commit a round. If it fails, another attempt follows."""

    round: int
    attempt: int
    leader: str


class QuorumMissing(Event, frozen=True, kw_only=True):
    """Too few voters answer, so nothing can be committed until more come back."""

    round: int
    present: float
    """The votes that are present. Each member has one vote, which is split evenly among its peers."""
    needed: float
    """A quorum needs more votes than this, which is half of them unless the run tolerates faulty members."""
    electors: int
    """The total number of votes, which can be lower than the number of voting peers."""
    missing: tuple[str, ...]
    """The voting peers that do not answer. Enough of them must come back."""


class RosterReady(Event, frozen=True, kw_only=True):
    """The leader has fixed the list of peers in this attempt. Forming that group took `form_s` seconds."""

    round: int
    attempt: int
    leader: str
    peers: tuple[str, ...]
    form_s: float
    capped: tuple[str, ...] = ()
    """The members whose weight was reduced by the charter's cap."""


class PeerLost(Event, frozen=True, kw_only=True):
    """A peer stopped answering during a round or a download. `role` is what it was to this peer, such as "donor"."""

    round: int
    peer: str
    role: str
    reason: str


class ChunkTakenOver(Event, frozen=True, kw_only=True):
    """A peer has failed, and `owner` now averages `chunks` of its chunks, of which `chunk` is the first."""

    round: int
    chunk: int
    owner: str
    chunks: int = 1


class Reduced(Event, frozen=True, kw_only=True):
    """This peer has finished the all-reduce of an attempt in `reduce_s` seconds. The vote is still to come."""

    round: int
    attempt: int
    chunks: int
    reduce_s: float


class SecureSumEnded(Event, frozen=True, kw_only=True):
    """This peer's secure sum failed, or continues without it. The attempt fails unless a sum can still be opened."""

    round: int
    attempt: int
    code: str
    """A reason code from the table "Failed secure sums". A code never changes its meaning."""
    reason: str
    is_spent: bool
    """Whether this peer had revealed its self-mask. If so, it discards the update and resumes from the base."""


class RoundCommitted(Event, frozen=True, kw_only=True):
    """A quorum has committed the round, and this peer holds the new Shared Base."""

    round: int
    attempt: int
    peers: tuple[str, ...]
    contributors: tuple[str, ...]
    """The peers whose update was counted in at least one chunk."""
    voters: int
    """The number of peers that vote on the next round, including witnesses."""
    state_digest: str
    seconds: float
    """The time from this peer's first attempt at the round until it had the new base."""
    crossed: Literal["", "members", "few", "single", "masked"] = ""
    """How the regions' sums crossed borders. "members": each sum held enough members. "few": some held only two.
    "single": some held one. "masked": members masked them together. Empty: no sum crossed."""
    is_thin: bool = False
    """Whether losing one of these voters can leave no quorum."""
    empty: tuple[str, ...] = ()
    """The contributors whose update had no tokens, such as those whose trainer is waiting for memory."""

    @property
    def trained(self) -> tuple[str, ...]:
        """The contributors that actually trained, which are the ones that displays count."""
        return tuple(peer for peer in self.contributors if peer not in self.empty)


class RoundRejected(Event, frozen=True, kw_only=True):
    """Members found the candidate base worse on their held-out data. The round is over, and the base is unchanged."""

    round: int
    attempt: int
    peers: tuple[str, ...]
    accepting: float
    """The votes in favour. Each member has one vote, which is split among those of its peers that voted."""
    rejecting: float
    silent: int
    """The number of members that cast no vote. The charter says how they are counted."""
    state_digest: str
    seconds: float


class RoundAborted(Event, frozen=True, kw_only=True):
    """An attempt has failed before this peer voted, so the round will be tried again."""

    round: int
    attempt: int
    reason: str


class RoundInDoubt(Event, frozen=True, kw_only=True):
    """This peer has voted but does not know whether the round was committed, so it asks the other peers."""

    round: int
    attempt: int


class RoundEmpty(Event, frozen=True, kw_only=True):
    """A record without updates is committed, for example to replace a voter or end a run. The base is unchanged."""

    round: int
    attempt: int
    peers: tuple[str, ...]


class VotersChanged(Event, frozen=True, kw_only=True):
    """These peers vote from this round on. A run with one voter pauses while that peer is away."""

    round: int
    voters: tuple[str, ...]


class HardwareFault(Event, frozen=True, kw_only=True):
    """The memory or the processor of a peer gave wrong bits. That peer may be this one."""

    round: int
    peer: str
    reason: str
    is_repaired: bool


class OwnerRefused(Event, frozen=True, kw_only=True):
    """A peer, possibly this one, has signed a mean that cannot be correct, so the mean was refused."""

    round: int
    peer: str
    reason: str


class OwnerBarred(Event, frozen=True, kw_only=True):
    """A peer may not average any chunks for the next `rounds` rounds with updates, unless no other peer can."""

    round: int
    peer: str
    rounds: int


class Audited(Event, frozen=True, kw_only=True):
    """At this peer's request, `auditor` has made a spot check of whether updates came from the text that they claim."""

    round: int
    auditor: str
    t: dict[str, float]
    """Each checked peer's t statistic. Above 3 suggests real training, but a verdict takes several spot checks."""
    seconds: float
    """The computing time that the checker reports for the spot check."""


class AuditVerdict(Event, frozen=True, kw_only=True):
    """This round's commit record states that a peer has passed or failed its spot checks."""

    round: int
    peer: str
    has_passed: bool


class TooSlow(Event, frozen=True, kw_only=True):
    """An inner step takes `step_s` seconds here, but a step that takes more than `limit_s` is too old to count."""

    round: int
    step_s: float
    limit_s: float

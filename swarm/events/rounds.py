"""Events of training, of the gate, and of rounds."""

from typing import Literal

from swarm.events.base import Event


class TrainerReady(Event, frozen=True, kw_only=True):
    """The trainer has built its model and connected to the node. `detail` describes its sandbox in words."""

    isolation: str
    """The level of the trainer's sandbox (`swarm.sandbox.levels`)."""
    detail: str


UNKNOWN_LOSS = float("nan")
"""The loss if a trainer reports none, or no finite number. JSON has no NaN, so the field is left out there."""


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


class HeldOutLoss(Event, frozen=True, kw_only=True):
    """The loss of a Shared Base on text that this peer never trains on."""

    round: int
    """The round that made this base; 0 is the state that the run began from."""
    loss: float
    """In nats per token, like the loss of inner steps."""


class PrivacySpent(Event, frozen=True, kw_only=True):
    """The privacy budget spent on this peer's data, over all rounds. Comes with each update."""

    round: int
    unit: str
    """"sequence", "document" or "conversation": the kind of record that is protected."""
    epsilon: float
    delta: float
    budget: float
    """The epsilon at which training stops."""
    noise_multiplier: float
    max_grad_norm: float
    steps: int
    accountant: str


class PrivacyBudgetSpent(Event, frozen=True, kw_only=True):
    """One more step would exceed the privacy budget: this peer trains no more, and still receives results."""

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
    """Hex digest of the policy that denied it."""


class PolicyInForce(Event, frozen=True, kw_only=True):
    """The policy that binds this peer's updates from here on. The ledger has an entry with the same digest."""

    policy: str
    """Hex SHA-256 of the policy file's canonical form; empty if there is none."""
    label: str
    """The strictest label of this peer's data."""
    uses: tuple[str, ...]
    """The uses that are allowed for all of this peer's data."""
    privacy: tuple[str, ...]
    """Protections that the policy demands and that are in force."""
    datasets: int


class UpdateLate(Event, frozen=True, kw_only=True):
    """The swarm committed a round without this peer's update. The charter says whether the update is kept."""

    round: int
    tokens: int
    kept: bool
    """Whether the steps go into the next round; otherwise they are dropped."""
    reason: str


class RoundPlanned(Event, frozen=True, kw_only=True):
    """How long this peer trains for a round, so that the swarm meets its token target and all peers end in time."""

    round: int
    seconds: float
    swarm_tokens_per_s: float


class TrainerSetUp(Event, frozen=True, kw_only=True):
    """The built-in trainer's device and settings. It is repeated if the micro-batch or the memory mode is lowered."""

    device: str
    """"cpu", or as torch calls the accelerator: "cuda" (ROCm as well), "mps" or "xpu"."""
    name: str
    memory_bytes: int
    precision: str
    """"fp32", "bf16" or "fp16" (with loss scaling), for the forward and backward pass."""
    micro_batch: int
    """Sequences in memory at once. Gradients are accumulated over as many micro-batches as make a batch."""
    batch: int
    reason: str
    rung: str = "float32"
    """How the trained weights are held: "float32", "lean" or "streamed"."""


class StepsSkipped(Event, frozen=True, kw_only=True):
    """Inner steps were skipped because their loss or gradient was not finite. Repeats are reported less often."""

    round: int
    steps: int
    """Steps left out since the trainer started."""
    in_a_row: int
    """Steps left out since the last one that was made."""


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
    """Half of all votes. A quorum needs more than this."""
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
    """Members whose weight the charter's cap has cut."""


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
    """A secure sum failed, and with it the attempt."""

    round: int
    attempt: int
    code: str
    """A reason code from the table "Failed secure sums". A code never changes its meaning."""
    reason: str
    is_spent: bool
    """Whether this peer had revealed its self-mask. If so, it discards the update and trains on from the base."""


class RoundCommitted(Event, frozen=True, kw_only=True):
    """A quorum has committed the round, and this peer holds the new Shared Base."""

    round: int
    attempt: int
    peers: tuple[str, ...]
    contributors: tuple[str, ...]
    """Peers counted in at least one chunk."""
    voters: int
    """Peers that vote on the next round, witnesses included."""
    state_digest: str
    seconds: float
    """The time from this peer's first attempt at the round until it had the new base."""
    crossed: Literal["", "members", "few", "single", "masked"] = ""
    """How the regions' sums crossed borders. "members": each sum held enough members. "few": some held only two.
    "single": some held one. "masked": members masked them together. Empty: no sum crossed."""
    is_thin: bool = False
    """Whether losing one of these voters can leave no quorum."""
    empty: tuple[str, ...] = ()
    """Contributors whose update had no tokens, such as those whose trainer waits for memory."""

    @property
    def trained(self) -> tuple[str, ...]:
        """The contributors that people count."""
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
    """Members that gave no vote. The charter says how they are counted."""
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
    """At this peer's request, `auditor` has tested whether some updates came from the text that they claim."""

    round: int
    auditor: str
    t: dict[str, float]
    """Each audited peer's t statistic. Above 3 suggests real training, but a verdict takes several audits."""
    seconds: float
    """The computing time that the auditor reports for the audit."""


class AuditVerdict(Event, frozen=True, kw_only=True):
    """This round's commit record states that a peer has passed or failed its audits."""

    round: int
    peer: str
    has_passed: bool


class TooSlow(Event, frozen=True, kw_only=True):
    """An inner step takes `step_s` seconds here, but a step that takes more than `limit_s` is too old to count."""

    round: int
    step_s: float
    limit_s: float

"""Events of training, of the gate, and of rounds."""

from typing import Literal

from swarm.events.base import Event


class TrainerReady(Event, frozen=True, kw_only=True):
    isolation: str
    """The level of the trainer's sandbox (`swarm.sandbox.levels`)."""
    detail: str


UNKNOWN_LOSS = float("nan")
"""The loss if a trainer reports none, or no finite number. JSON has no NaN, so the field is left out there."""


class TrainingProgress(Event, frozen=True, kw_only=True, omit_defaults=True):
    round: int
    step: int
    loss: float = UNKNOWN_LOSS
    tokens: int
    tokens_per_s: float


class UpdateReady(Event, frozen=True, kw_only=True, omit_defaults=True):
    round: int
    tokens: int
    loss: float = UNKNOWN_LOSS
    steps: int


class LossJumped(Event, frozen=True, kw_only=True):
    """By the commit records, the base of `round` has a far higher held-out loss than that of `good_round`."""

    round: int
    loss: float
    good_round: int
    good_loss: float


class LossStalled(Event, frozen=True, kw_only=True):
    """By the commit records, the held-out loss has stood still or crept upward from `good_round` to `round`."""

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
    """A jump or stall of the held-out loss is over: the run went back, or the loss has fallen."""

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
    """The gate denied this round's update, so it does not leave the peer."""

    round: int
    code: str
    """One of `swarm.sovereignty.reasons`. A code never changes its meaning."""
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
    """The device and settings of the built-in trainer. Comes again with smaller micro-batches or a lower rung."""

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
    """Inner steps were left out, since their loss or gradient was not finite. Reported ever more rarely."""

    round: int
    steps: int
    """Steps left out since the trainer started."""
    in_a_row: int
    """Steps left out since the last one that was made."""


class AttemptStarted(Event, frozen=True, kw_only=True):
    round: int
    attempt: int
    leader: str


class QuorumMissing(Event, frozen=True, kw_only=True):
    """Too few electors answer. Nothing can be committed until more come back."""

    round: int
    present: float
    """Voices: members', not peers'."""
    needed: float
    """Half of all voices: a quorum needs more."""
    electors: int
    missing: tuple[str, ...]
    """Electors that are missing. Enough of them must come back."""


class RosterReady(Event, frozen=True, kw_only=True):
    round: int
    attempt: int
    leader: str
    peers: tuple[str, ...]
    form_s: float
    capped: tuple[str, ...] = ()
    """Members whose weight the charter's cap has cut."""


class PeerLost(Event, frozen=True, kw_only=True):
    """A peer stopped answering during a round; `role` is its role towards this peer."""

    round: int
    peer: str
    role: str
    reason: str


class ChunkTakenOver(Event, frozen=True, kw_only=True):
    """An owner failed, and one heir reduces `chunks` of its chunks. `chunk` is the first of them."""

    round: int
    chunk: int
    owner: str
    chunks: int = 1


class Reduced(Event, frozen=True, kw_only=True):
    round: int
    attempt: int
    chunks: int
    reduce_s: float


class SecureSumEnded(Event, frozen=True, kw_only=True):
    """A secure sum failed, and with it the attempt."""

    round: int
    attempt: int
    code: str
    """One of `swarm.reduce.secure.phases.Code`. A code never changes its meaning."""
    reason: str
    is_spent: bool
    """Whether this peer had revealed its self-mask. Then its update is lost, and training starts over."""


class RoundCommitted(Event, frozen=True, kw_only=True):
    round: int
    attempt: int
    peers: tuple[str, ...]
    contributors: tuple[str, ...]
    """Peers counted in at least one chunk."""
    voters: int
    """Peers that vote on the next round, witnesses included."""
    state_digest: str
    seconds: float
    """From this peer's update to its new base."""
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
    """Voices: members', not peers'."""
    rejecting: float
    silent: int
    """Members that gave no vote. The charter says how they are counted."""
    state_digest: str
    seconds: float


class RoundAborted(Event, frozen=True, kw_only=True):
    round: int
    attempt: int
    reason: str


class RoundInDoubt(Event, frozen=True, kw_only=True):
    """This peer voted and holds no record yet. It keeps its inputs, takes no outer step, and asks others."""

    round: int
    attempt: int


class RoundEmpty(Event, frozen=True, kw_only=True):
    """A record without updates is committed: it replaces a voter, or carries documents. The base is unchanged."""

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
    """A peer has signed a mean that no honest owner makes. That peer may be this one."""

    round: int
    peer: str
    reason: str


class OwnerBarred(Event, frozen=True, kw_only=True):
    """By the record of this round, a peer owns no chunks for so many rounds of updates, if another peer can."""

    round: int
    peer: str
    rounds: int


class Audited(Event, frozen=True, kw_only=True):
    """This examiner has had some peers' updates of a round audited. A peer passes with a t statistic above 3."""

    round: int
    auditor: str
    t: dict[str, float]
    seconds: float
    """Of the auditor's device, by its own word."""


class AuditVerdict(Event, frozen=True, kw_only=True):
    """By the record of this round, a peer has passed its audits, or has failed them."""

    round: int
    peer: str
    has_passed: bool


class TooSlow(Event, frozen=True, kw_only=True):
    """An inner step takes this machine so long that it is too old for any round."""

    round: int
    step_s: float
    limit_s: float

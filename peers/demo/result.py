"""The pilot's result document, field by field as `tapestry demo --json` prints it. Data only."""

import msgspec


class LanguageScore(msgspec.Struct, frozen=True, kw_only=True):
    """Held-out bits per byte in one language; lower is better."""

    untrained: float
    shared: float
    alone: dict[str, float]
    """Per region, after as many inner steps alone as the region made in the swarm."""
    clear: float | None = None
    """The same members and rounds with updates averaged in the clear; measured under a privacy tier."""


class RoundRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One committed round."""

    round: int
    attempt: int
    contributors: tuple[str, ...]
    """Peers whose update was averaged."""
    peers: tuple[str, ...]
    """Peers in the roster."""
    seconds: float
    form_s: float
    """Part of `seconds` in which the peers found each other and closed the roster."""
    reduce_s: float
    """Part of `seconds` that the all-reduce took."""
    state_digest: str
    crossed: str = ""
    """How regions' sums crossed borders: the value of `RoundCommitted.crossed`."""


class Spending(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of differential privacy for one peer's text."""

    unit: str
    """Unit of a record."""
    epsilon: float
    """Cumulative over all steps, at `delta`."""
    delta: float
    budget: float
    noise_multiplier: float
    max_grad_norm: float
    steps: int
    accountant: str


class PeerPrivacy(msgspec.Struct, frozen=True, kw_only=True):
    """How one peer's updates are protected."""

    member: str
    protections: tuple[str, ...]
    """Names of `swarm.sovereignty.uses.Privacy`."""
    spent: Spending | None = None
    ended_in_round: int | None = None
    """The round in which the peer's budget was spent. The peer trains no more from then on."""


class MaskedWire(msgspec.Struct, frozen=True, kw_only=True):
    """Frames of a run's secure sums, by the ledgers of its peers."""

    masked_parts: int
    """Frames with a part of an update that have exactly the length of 16-bit elements under masks."""
    masked_bytes: int
    other_parts: int
    """Frames with a part of an update that have any other length."""
    parts_abroad: int
    """Frames with a part of an update, of any length, that went to another region."""
    self_masks: int
    """Frames that reveal a self-mask or pass one on."""
    circles: dict[str, tuple[int, ...]]
    """By region, or for "all regions" if they mask together: the members in the sum, for each committed round."""
    ended: dict[str, int]
    """Sums that came to nothing, as the peers saw them, counted by error code."""


class PrivacyOfRun(msgspec.Struct, frozen=True, kw_only=True):
    tier: str
    """Protection that all members' policies demand; a name of `swarm.sovereignty.uses.Privacy`."""
    peers: dict[str, PeerPrivacy]
    masked: MaskedWire | None = None


class Steering(msgspec.Struct, frozen=True, kw_only=True):
    """The command with which a founder changed the learning rate while the run went on."""

    command: str
    inner_lr: float
    from_round: int | None = None
    """The round whose record carries the change, which trainers get with its base. None if no record does."""


class OwnScore(msgspec.Struct, frozen=True, kw_only=True):
    """Held-out bits per byte in one language; lower is better."""

    base: float
    """Score of the untrained base, state 0."""
    shared: float
    sovereign: dict[str, float]
    """Scores of the regions' own models, by region."""


class OwnStage(msgspec.Struct, frozen=True, kw_only=True):
    """One stage of a build, from the build's record."""

    name: str
    method: str
    steps: int
    data: tuple[str, ...]
    label: str
    """The strictest label of the stage's data sets."""
    verdict: str
    reasons: tuple[str, ...]
    isolation: str
    """Isolation level that the trainer reached, as the trainer itself says."""
    loss: float | None
    """Training loss at the end, in nats per token; for `dpo` the preference loss, which begins at ln 2."""
    exposure_bits: float
    """Exposure of the canary that the model remembers best."""
    before: dict[str, float]
    """Held-out bits per byte by language, of the model that the stage began with."""
    after: dict[str, float]
    seconds: float


class LineageStage(msgspec.Struct, frozen=True, kw_only=True):
    """A stage, as the model's statement names it."""

    name: str
    method: str
    result: str
    """Hex digest of the stage's weights."""
    labels: tuple[str, ...]
    """One label per data set. The statement leaves out the sets' names and digests."""


class OwnLineage(msgspec.Struct, frozen=True, kw_only=True):
    """A model's signed statement, and the coverage of its check."""

    signer: str
    signer_is: str
    """The signer's role in the run, by the run's chain."""
    run_id: str
    round: int
    state: str
    """Hex digest of the Shared Base's state."""
    contributed: dict[str, int]
    """By region, the number of updates in the Shared Base, from all peers of the region."""
    members: dict[str, tuple[str, ...]]
    """Members by region."""
    stages: tuple[LineageStage, ...]
    records: int
    """Number of verified commit records, out of `round`."""
    means: int
    """Number of rounds replayed from the committed means."""
    is_base: bool
    """Whether the build began from exactly the Shared Base, bit for bit."""


class Model(msgspec.Struct, frozen=True, kw_only=True):
    """One region's own model."""

    member: str
    jurisdiction: str
    build: str
    """Path of the build's folder."""
    own: tuple[str, ...]
    """Languages that the model was trained on."""
    digest: str | None
    """Digest of BUILD/model; None if the gate accepted no stage."""
    stages: tuple[OwnStage, ...]
    lineage: OwnLineage | None
    has_network: bool
    """Whether the training command ran with this machine's network; False if it ran in an empty network namespace."""

    @property
    def accepted(self) -> tuple[OwnStage, ...]:
        return tuple(stage for stage in self.stages if stage.verdict == "accepted")


class LedgerDuring(msgspec.Struct, frozen=True, kw_only=True):
    """One peer's ledger, before and after the builds."""

    entries: int
    root: str
    """Hex Merkle root after the builds."""
    verdict: str
    """Verdict of the audit against the heads that the other peers hold."""
    before: str
    after: str
    """Hex SHA-256 of the ledger file, before the builds and after them."""

    @property
    def is_unchanged(self) -> bool:
        return self.before == self.after


class Left(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes that left a region, by the ledgers of its peers."""

    by_kind: dict[str, int]
    by_place: dict[str, int]
    """Bytes by destination: a name of `peers.demo.peer.Destination`."""
    ledgers: dict[str, LedgerDuring]
    """Ledgers by peer."""


class Sovereign(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the builds."""

    state_zero: str
    """Hex digest of the state 0 that the charter names."""
    bits_per_byte: dict[str, OwnScore]
    models: dict[str, Model]
    """Models by region."""
    left: dict[str, Left]
    """Bytes that left, by region."""
    seconds: float


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run of the pilot."""

    rounds_committed: int
    base_digests: dict[str, str]
    """Surviving peer to hex digest; one value when all hold the same Shared Base."""
    corpus: str
    bits_per_byte: dict[str, LanguageScore]
    bytes_sent: dict[str, dict[str, int]]
    """Per peer and kind of message, as the peer's own ledger counts them."""
    report: str
    seconds: float
    regions: dict[str, str]
    """Peer to region."""
    notes: tuple[str, ...] = ()
    privacy: PrivacyOfRun | None = None
    killed: str | None = None
    joined: str | None = None
    settings: dict[str, str | int | float | bool | None] = {}
    loss: dict[str, tuple[tuple[int, float], ...]] = {}
    """Per peer, (round, mean inner training loss in nats per byte). Losses per token are converted."""
    rounds: tuple[RoundRecord, ...] = ()
    held_out_curve: tuple[tuple[int, float], ...] = ()
    """(round, held-out bits per byte of the Shared Base, averaged over the languages); may be empty."""
    sovereign: Sovereign | None = None
    """The regions' own models, made with `--build`."""
    steering: Steering | None = None

"""Defines the result of the demo's run, the *pilot*, which `tapestry demo --json` prints and the report shows.

`Result`, at the end of the file, is the root. The field names are the document's JSON keys, and the templates in
`templates/` read them too. A region's "own" or "sovereign" model is the one that it fine-tunes from the Shared Base
with `--build`. A "frame" is one message between peers, and a privacy "tier" is the protection that `--privacy` selects.
"""

import msgspec


class LanguageScore(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out bits per byte of each model in one language. Lower is better."""

    untrained: float
    shared: float
    """The score of the Shared Base."""
    alone: dict[str, float]
    """For each region, the score after training alone for as many inner steps as the region took in the swarm."""
    clear: float | None = None
    """The score of the same members and rounds with updates averaged in the clear. Only set under a privacy tier."""


class RoundRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of one committed round."""

    round: int
    attempt: int
    contributors: tuple[str, ...]
    """The peers whose updates were averaged."""
    peers: tuple[str, ...]
    """The peers in the roster."""
    seconds: float
    form_s: float
    """The part of `seconds` in which the peers found each other and closed the roster."""
    reduce_s: float
    """The part of `seconds` that the all-reduce took."""
    state_digest: str
    crossed: str = ""
    """How the regions' sums crossed borders, as in `RoundCommitted.crossed`."""


class Spending(msgspec.Struct, frozen=True, kw_only=True):
    """The differential privacy budget that one peer has spent on its text."""

    unit: str
    """The privacy unit: what counts as one protected example."""
    epsilon: float
    """The cumulative epsilon of all steps, at `delta`."""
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
    """The protections in force, as values of `swarm.sovereignty.uses.Privacy`."""
    spent: Spending | None = None
    ended_in_round: int | None = None
    """The round in which the peer's privacy budget ran out, and from which it no longer trains."""


class MaskedWire(msgspec.Struct, frozen=True, kw_only=True):
    """Counts of the frames that a run's secure sums sent, according to the peers' ledgers."""

    masked_parts: int
    """The number of frames with a part of an update that have exactly the length of a masked chunk."""
    masked_bytes: int
    """The total size of those frames."""
    other_parts: int
    """The number of frames with a part of an update that have any other length."""
    parts_abroad: int
    """The number of frames with a part of an update, of any length, that went to another region."""
    self_masks: int
    """The number of frames that reveal or pass on a self-mask, the mask of a peer that does not cancel in the sum."""
    circles: dict[str, tuple[int, ...]]
    """For each masking group (a region, or "all regions"), the number of members in its sum in each committed round."""
    ended: dict[str, int]
    """The number of sums that ended without a result, by error code, as the peers reported them."""


class PrivacyOfRun(msgspec.Struct, frozen=True, kw_only=True):
    """The privacy tier of the run, and how the peers applied it."""

    tier: str
    """The protection that all members' policies demand, as a value of `swarm.sovereignty.uses.Privacy`."""
    peers: dict[str, PeerPrivacy]
    masked: MaskedWire | None = None


class Steering(msgspec.Struct, frozen=True, kw_only=True):
    """The command with which a member proposed another learning rate during the run."""

    command: str
    inner_lr: float
    from_round: int | None = None
    """The round whose record carries the change, or None if none does. Trainers get it with that round's base."""


class OwnScore(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out bits per byte in one language, before and after the regions' builds. Lower is better."""

    base: float
    """The score of the initial weights."""
    shared: float
    """The score of the Shared Base."""
    sovereign: dict[str, float]
    """The scores of the regions' own models, by region."""


class OwnStage(msgspec.Struct, frozen=True, kw_only=True):
    """One stage of a region's build, taken from the build's manifest."""

    name: str
    method: str
    steps: int
    data: tuple[str, ...]
    label: str
    """The strictest label of the stage's data sets."""
    verdict: str
    """The outcome of the stage's quality check: "accepted" or "refused"."""
    reasons: tuple[str, ...]
    isolation: str
    """The isolation level that the trainer reports having reached."""
    loss: float | None
    """The final training loss in nats per token. For `dpo` it is the preference loss, which starts at ln 2."""
    exposure_bits: float
    """The exposure of the canary (a planted secret) that the model remembers best."""
    before: dict[str, float]
    """The held-out bits per byte, by language, of the model that the stage began with."""
    after: dict[str, float]
    """The same scores for the model that the stage produced."""
    seconds: float


class LineageStage(msgspec.Struct, frozen=True, kw_only=True):
    """One stage of a build, as the model's signed lineage statement describes it."""

    name: str
    method: str
    result: str
    """Hex digest of the stage's weights."""
    labels: tuple[str, ...]
    """One label per data set. The statement leaves out the sets' names and digests."""


class OwnLineage(msgspec.Struct, frozen=True, kw_only=True):
    """What a model's signed lineage statement says, and how much of it `lineage verify` could check."""

    signer: str
    signer_is: str
    """The signer's role in the run, according to the run's chain."""
    run_id: str
    round: int
    """The round of the Shared Base that the model was built from."""
    state: str
    """The hex digest of that Shared Base's state."""
    contributed: dict[str, int]
    """For each region, the number of updates that its peers contributed to the Shared Base."""
    members: dict[str, tuple[str, ...]]
    """The members of each region."""
    stages: tuple[LineageStage, ...]
    records: int
    """The number of verified commit records, out of `round`."""
    means: int
    """The number of rounds that were replayed from the committed means."""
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
    """The digest of BUILD/model, or None if no stage passed the quality check."""
    stages: tuple[OwnStage, ...]
    lineage: OwnLineage | None
    has_network: bool
    """Whether the training command ran with this machine's network; False if it ran in an empty network namespace."""

    @property
    def accepted(self) -> tuple[OwnStage, ...]:
        """The stages that passed the quality check."""
        return tuple(stage for stage in self.stages if stage.verdict == "accepted")


class LedgerDuring(msgspec.Struct, frozen=True, kw_only=True):
    """One peer's ledger, before and after the builds."""

    entries: int
    root: str
    """Hex Merkle root after the builds."""
    verdict: str
    """The verdict of auditing the ledger against the signed hashes of it that the other peers keep."""
    before: str
    """The hex SHA-256 of the ledger file before the builds."""
    after: str
    """The hex SHA-256 of the ledger file after the builds."""

    @property
    def is_unchanged(self) -> bool:
        """Whether the ledger is the same as before the builds, which means that the peer logged nothing new."""
        return self.before == self.after


class Left(msgspec.Struct, frozen=True, kw_only=True):
    """The outbound traffic of one region's peers, according to their ledgers."""

    by_kind: dict[str, int]
    """The bytes sent, by kind of message."""
    by_place: dict[str, int]
    """The bytes sent, by value of `peers.demo.peer.Destination`."""
    ledgers: dict[str, LedgerDuring]
    """The ledgers, by peer ID."""


class Sovereign(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of building the regions' own models."""

    state_zero: str
    """The hex digest of the initial weights, as the charter names it."""
    bits_per_byte: dict[str, OwnScore]
    """The scores, by language."""
    models: dict[str, Model]
    """The models, by region."""
    left: dict[str, Left]
    """The outbound traffic, by region."""
    seconds: float


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run of the pilot."""

    rounds_committed: int
    base_digests: dict[str, str]
    """The hex digest of each surviving peer's Shared Base. They are all equal in a successful run."""
    corpus: str
    """The name of the text's source."""
    bits_per_byte: dict[str, LanguageScore]
    """The scores, by language."""
    bytes_sent: dict[str, dict[str, int]]
    """The bytes sent by peer and kind of message, as each peer's own ledger counts them."""
    report: str
    """The path of `report.html`."""
    seconds: float
    regions: dict[str, str]
    """The region of each peer."""
    notes: tuple[str, ...] = ()
    privacy: PrivacyOfRun | None = None
    killed: str | None = None
    """The ID of the peer that the pilot killed."""
    joined: str | None = None
    """The ID of the peer that joined late."""
    settings: dict[str, str | int | float | bool | None] = {}
    loss: dict[str, tuple[tuple[int, float], ...]] = {}
    """For each peer, pairs of a round and its mean training loss, converted from nats per token to nats per byte."""
    rounds: tuple[RoundRecord, ...] = ()
    held_out_curve: tuple[tuple[int, float], ...] = ()
    """Pairs of a round and the Shared Base's held-out bits per byte, averaged over the languages. May be empty."""
    sovereign: Sovereign | None = None
    """The regions' own models, made with `--build`."""
    steering: Steering | None = None

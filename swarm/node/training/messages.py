"""Defines the messages between a trainer process and its node process, each of which is one line of JSON.

The trainer has the data but no network, so it could try to hide data in its reports. The node therefore rounds their
figures. Under differential privacy, it also removes those that depend on private examples.
"""

from typing import Annotated

import msgspec

from swarm import events
from swarm.charter.manifest import RateDecay
from swarm.errors import ModelError
from swarm.net.wire import MAX_ROUND
from swarm.sovereignty.privacy import Receipt
from swarm.storage.restores import LostPrivacy
from swarm.telemetry.scores import MAX_MAGNITUDE, MAX_NAME_CHARACTERS, MAX_PIECES, is_valid_name
from swarm.vector.optimizer_settings import OptimizerSettings
from swarm.vector.outer import OuterStep

MAX_REPORT_BYTES = 4096
"""The longest message that a trainer may send, unless it declares its optimizer."""
LAST_ROUND = "the last round is done"
"""The reason in a `Stop` that nobody has asked for."""
_SIGNIFICANT_DIGITS = 4
"""The precision of figures that are only displayed or estimated. A trainer can hide little in so few digits."""
_Count = Annotated[int, msgspec.Meta(ge=1, le=MAX_ROUND)]
_Score = Annotated[float, msgspec.Meta(ge=-MAX_MAGNITUDE, le=MAX_MAGNITUDE)]
_ShortText = Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARACTERS)]


class Message(msgspec.Struct, frozen=True, tag=True, tag_field="t", forbid_unknown_fields=True):
    """One line of JSON on the control socket."""


# --- from the trainer -------------------------------------------------------------------------------------------------


class Confined(Message, frozen=True):
    """States how far the kernel confines the trainer. The launcher sends it first, before the trainer's code runs."""

    isolation: str
    """A level of `swarm.sandbox.levels`."""
    detail: str


class TrainerHello(Message, frozen=True):
    """The trainer has built its model, whose parameter names and shapes have this digest."""

    schema_digest: str


class Progress(Message, frozen=True):
    """The trainer's progress in a round, for displays and announcements."""

    round: int
    step: int
    loss: float | None
    """None if the trainer reports no loss, or if it is not finite."""
    tokens: int
    tokens_per_s: float


class UpdateMade(Message, frozen=True):
    """The trainer has written its update to the shared vector, which now belongs to the node."""

    round: int
    tokens: int
    loss: float | None
    """None if the trainer reports no loss, or if it is not finite."""
    steps: int
    tokens_per_s: float = 0.0
    step_s: float = 0.0
    """How long the shortest step takes."""
    receipt: Receipt | None = None
    """The privacy that all steps so far have cost, or None without differential privacy."""
    fragment_steps: int | None = None
    """The steps since the last update of the same fragment, or None if the trainer does not count them."""
    optimizer: OptimizerSettings | None = None
    """The settings of the trainer's optimizer, if the run applies them."""
    wants_momentum: bool = False
    """Whether the trainer asks for outer momentum."""
    first_batches: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
    """The checksum of the first batches of a user's own loop, or 0 if there is none."""

    def __post_init__(self) -> None:
        if self.optimizer is not None and self.optimizer.find_fault():
            raise ValueError("the optimizer's settings are invalid")


class HeldBack(Message, frozen=True):
    """The update for a round is due, but lacks steps for a secure sum. It follows as soon as it has them."""

    round: int


class Imported(Message, frozen=True):
    """The built-in trainer has finished importing its libraries."""

    seconds: float
    """The time since its process was started."""


class SetUp(Message, frozen=True):
    """The device and settings that the built-in trainer computes with."""

    event: events.TrainerSetUp


class Warned(Message, frozen=True):
    """The trainer has a warning for its user, for example that it is waiting for memory."""

    text: str
    holds_up: bool = False
    """Whether the warning stays true until the trainer's next step."""


class Busy(Message, frozen=True):
    """The built-in trainer makes no steps for a while, because of the work or wait that `text` describes."""

    text: str
    done: float = 0.0
    """The share of that work that is finished."""


class Idle(Message, frozen=True):
    """A gateway has lost or gained its job, or a user's loop has ended. No round waits for an idle trainer's steps."""

    is_idle: bool


class Skipped(Message, frozen=True):
    """The trainer has skipped inner steps whose loss or gradient was not finite."""

    round: int
    steps: int
    """The number of all skipped steps since the trainer started."""
    in_a_row: int


class HeldOut(Message, frozen=True):
    """The loss of a new base on text that this trainer never trains on."""

    round: int
    """The number of committed rounds in the base."""
    loss: float | None
    """The loss in nats per token, or None if it is not finite."""
    is_shared: bool = False
    """Whether the text is the run's held-out text, which all peers score."""


class Measured(Message, frozen=True, kw_only=True, omit_defaults=True):
    """A base's score on one data set, exam or metric. `swarm.storage.scores` explains the fields."""

    round: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)]
    name: str
    kind: events.ScoreKind = "metric"
    language: _ShortText = ""
    dataset: str = ""
    higher_is_better: bool = False
    sample: _ShortText = ""
    examples: _Count
    pieces: Annotated[tuple[_Score, ...], msgspec.Meta(min_length=1, max_length=MAX_PIECES)]
    weights: tuple[_Count, ...]

    def __post_init__(self) -> None:
        if len(self.pieces) != len(self.weights) or not is_valid_name(self.name):
            raise ValueError("a score needs a printable name, and a weight for each piece")


class Evaluated(Message, frozen=True):
    """The trainer has sent all the scores that `Stop` has asked for."""


class Scored(Message, frozen=True):
    """The trainer's answer to `Score`."""

    number: int
    """The number in the `Score` message."""
    loss: float | None
    """The loss on the trainer's held-out data, or None if there is no such data or the loss is not finite."""
    has_diverged: bool = False
    """Whether the loss is not finite."""
    pieces: tuple[float, ...] = ()
    """The losses on pieces of that data, which are always the same pieces, if the trainer computes them."""


class Released(Message, frozen=True):
    """The trainer's answer to `Release`: it is between two steps, and waits for another base."""


# --- from the node ----------------------------------------------------------------------------------------------------


class Begin(Message, frozen=True):
    """The node's first message."""

    charter: str
    """The run's verified charter as TOML, because a sandboxed trainer cannot open the state folder."""


class Restore(msgspec.Struct, frozen=True):
    """Tells a trainer that its state folder was once replaced by an older copy, so that its own files are behind."""

    id: int
    """A number that differs for each restore. Mixed into a seed, it keeps the trainer from remaking lost updates."""
    privacy: LostPrivacy


class Account(msgspec.Struct, frozen=True):
    """What has become of a trainer's updates, and what the coming round needs of the next one.

    A loop that ends by itself waits until its last update counts.
    """

    counted_round: int = 0
    """The last round whose base includes an update of this trainer."""
    carried_tokens: int = 0
    """The tokens of the updates that have missed their own rounds, and that the node keeps for the coming one."""
    round_limit_s: float = 0.0
    """The longest that a round takes, provided that the run can commit it."""
    min_steps: int = 0
    """The fewest steps that the next update must hold, however early it is due (`short_updates.py`)."""
    is_last_update: bool = False
    """Whether no round after the coming one will take an update of this trainer."""
    restore: Restore | None = None
    withdrawals: int = 0
    """How often data has been withdrawn in this peer's state folder, which a sandboxed trainer cannot read."""


class Base(Message, frozen=True):
    """Tells the trainer to train for a round, from a base in the shared chunk store."""

    round: int
    seconds: float | None = None
    """How long to train, or None for the charter's number of inner steps."""
    lr_decay: RateDecay = RateDecay()
    """The learning rate decay in force, which members may have amended."""
    keeps_steps: bool = msgspec.field(default=False, name="keeps")
    """Whether the steps since the last update are reapplied to the base, and go into the next update."""
    is_fresh: bool = False
    """Whether the inner optimizer forgets its state."""
    table: bytes = b""
    """Locates the base in the store (`SharedVectors.base`)."""
    tokens: int = 0
    """The tokens in all records before this round, if the schedule depends on them."""
    since_s: float | None = None
    """When `seconds` began, by `process_s`. A trainer that does not wait reads this message only after its step."""
    inner_lr: float | None = None
    """The peak learning rate in force, if the charter has been amended."""
    outer_step: OuterStep | None = None
    """The outer learning rate, momentum and related settings in the last record, if the schedule is adaptive."""
    is_final: bool = False
    """Whether this is the run's final model. The trainer scores it before its update, which no round will take."""
    account: Account = Account()
    waits: bool | None = None
    """The value of `training.waits` in force, if the charter has been amended."""
    is_secure: bool = False
    """Whether updates go into secure sums."""


class Release(Message, frozen=True):
    """Tells the trainer that the round is over, so that its update is no longer wanted, and another base follows."""


class GoOn(Message, frozen=True):
    """Tells the trainer to make inner steps instead of waiting for a base. They go into the next update."""


class Score(Message, frozen=True):
    """Tells the trainer to score a base, and to leave its own weights as they were."""

    number: int
    table: bytes = b""


class Finish(Message, frozen=True):
    """Tells the trainer to deliver its update after the current step."""

    round: int


class Stop(Message, frozen=True):
    """Tells the trainer that the node has finished. `table` locates the Shared Base after `round` rounds."""

    round: int
    reason: str
    table: bytes = b""
    account: Account = Account()
    wants_scores: bool = False
    """Whether the node waits for the scores of this base, and for `Evaluated`."""


FromTrainer = (
    Confined
    | Imported
    | TrainerHello
    | SetUp
    | Warned
    | Busy
    | Idle
    | Skipped
    | Progress
    | UpdateMade
    | HeldBack
    | HeldOut
    | Measured
    | Evaluated
    | Scored
    | Released
)
FromNode = Begin | Base | Release | GoOn | Score | Finish | Stop


def without_private_figures(message: FromTrainer, step_tokens: int) -> FromTrainer:
    """Return a message without the figures that depend on private examples: loss, pace and the true token count."""
    match message:
        case Progress(step=steps) | UpdateMade(steps=steps):
            return msgspec.structs.replace(message, loss=None, tokens=steps * step_tokens, tokens_per_s=0.0)
        case HeldOut():
            return msgspec.structs.replace(message, loss=None)
        case _:
            return message


def read_order(line: bytes) -> FromNode:
    """Decode a message from the node."""
    return _FROM_NODE.decode(line)


def read_report(line: bytes) -> FromTrainer:
    """Decode a message from the trainer, and round its figures.

    Raises:
        ModelError: The line is not a valid message.
    """
    try:
        message = _FROM_TRAINER.decode(line)
    except msgspec.DecodeError:
        raise ModelError("the trainer sent its node something that is not a valid message") from None

    if isinstance(message, Progress | UpdateMade):
        if not 0 <= message.tokens <= MAX_ROUND:
            raise ModelError(f"the trainer says that it has seen {message.tokens} tokens")
        loss = None if message.loss is None else round_figure(message.loss)
        return msgspec.structs.replace(message, loss=loss, tokens_per_s=round_figure(message.tokens_per_s))
    if isinstance(message, Scored | HeldOut) and message.loss is not None:
        return msgspec.structs.replace(message, loss=round_figure(message.loss))
    if isinstance(message, Measured):
        return msgspec.structs.replace(message, pieces=tuple(map(round_figure, message.pieces)))
    if isinstance(message, Imported):
        return Imported(round_figure(message.seconds))
    return message


def round_figure(value: float) -> float:
    """Return a figure with as many digits as the node accepts."""
    return float(f"{value:.{_SIGNIFICANT_DIGITS}g}")


_FROM_NODE = msgspec.json.Decoder(FromNode)
_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)

"""The messages between a trainer process and its node process: one typed JSON line each.

A trainer without a network could hide data in its reports. So the node rounds their figures. Under differential privacy
it also removes those that depend on private records.
"""

import msgspec

from swarm import events
from swarm.charter.manifest import RateDecay
from swarm.errors import ModelError
from swarm.net.wire import MAX_ROUND
from swarm.sovereignty.privacy import Receipt
from swarm.vector.outer import OuterStep

MAX_REPORT_BYTES = 4096
"""A trainer's longest message."""
LAST_ROUND = "the last round is done"
"""The reason of a `Stop` that nobody has asked for."""
_LOSS_DIGITS = 4
"""Digits that are kept of figures which are only shown or estimated: a trainer can hide little in them."""


class Message(msgspec.Struct, frozen=True, tag=True, tag_field="t", forbid_unknown_fields=True):
    """One JSON line on the control socket."""


class Confined(Message, frozen=True):
    """Sent first, by the trainer's launcher, before the trainer runs: how far the kernel confines the trainer."""

    isolation: str
    """A level of `swarm.sandbox.levels`."""
    detail: str


class TrainerHello(Message, frozen=True):
    schema_digest: str


class Progress(Message, frozen=True):
    round: int
    step: int
    loss: float | None
    """None if the trainer reports none, or it is no finite number."""
    tokens: int
    tokens_per_s: float


class UpdateMade(Message, frozen=True):
    round: int
    tokens: int
    loss: float | None
    """None if the trainer reports none, or it is no finite number."""
    steps: int
    tokens_per_s: float = 0.0
    step_s: float = 0.0
    """Seconds that the shortest step takes."""
    receipt: Receipt | None = None
    """States the privacy that all steps so far have cost; None without differential privacy."""


class Imported(Message, frozen=True):
    """The built-in trainer has imported what it needs."""

    seconds: float
    """Since its process was started."""


class SetUp(Message, frozen=True):
    """The device and settings that the built-in trainer computes with."""

    event: events.TrainerSetUp


class Warned(Message, frozen=True):
    """The built-in trainer has something to tell its user, such as that it waits for memory."""

    text: str
    holds_up: bool = False
    """Whether the text stays true until the trainer's next step."""


class Busy(Message, frozen=True):
    """The built-in trainer makes no steps for a while, because of this work or wait."""

    text: str
    done: float = 0.0


class Idle(Message, frozen=True):
    """A gateway has lost its job or takes one on, or a loop has ended. No round waits for an idle trainer's steps."""

    is_idle: bool


class Skipped(Message, frozen=True):
    """The trainer has left out inner steps whose loss or gradient was no finite number."""

    round: int
    steps: int
    """All that were left out since the trainer started."""
    in_a_row: int


class HeldOut(Message, frozen=True):
    """The loss of a new base on text that this trainer never trains on."""

    round: int
    """Committed rounds that are in the base."""
    loss: float | None
    """In nats a token; None if it is no finite number."""
    is_shared: bool = False
    """Whether the text is the run's held-out text, which all peers score."""


class Scored(Message, frozen=True):
    """The trainer's answer to `Score`."""

    number: int
    """The number in the `Score` message."""
    loss: float | None
    """On the trainer's held-out data; None if there is no such data, or the loss is no finite number."""
    has_diverged: bool = False
    """Whether the loss is no finite number."""
    pieces: tuple[float, ...] = ()
    """Losses of pieces of that data, always the same pieces, if the scorer gives them."""


class Released(Message, frozen=True):
    """The trainer is between two steps, and waits for another base."""


class Begin(Message, frozen=True):
    """First message of a node."""

    charter: str
    """The run's verified charter, as TOML: a sandboxed trainer cannot open the state folder."""


class Account(msgspec.Struct, frozen=True):
    """What has become of a trainer's updates. A loop that ends by itself waits until its last one is counted."""

    counted_round: int = 0
    """The last round whose base has an update of this trainer."""
    carried_tokens: int = 0
    """Tokens of whole updates that the node keeps for the coming round, because their own went by without them."""
    round_limit_s: float = 0.0
    """The longest that a round takes if the run can commit it."""


class Base(Message, frozen=True):
    """Train for a round, from a base in the shared chunk store."""

    round: int
    seconds: float | None = None
    """How long to train; None for the charter's number of inner steps."""
    lr_decay: RateDecay = RateDecay()
    """The decay in force: members may amend it."""
    keeps: bool = False
    """Whether steps since the last update stay on top of the base, and go into the next update."""
    is_fresh: bool = False
    """Whether the inner optimizer forgets its state."""
    table: bytes = b""
    """Names the base (`SharedVectors.base`)."""
    tokens: int = 0
    """Tokens on record before this round, if the schedule follows them."""
    since_s: float | None = None
    """When `seconds` began, by `process_s`. A trainer that does not wait reads this message only after its step."""
    inner_lr: float | None = None
    """The peak rate in force, if members have amended it."""
    outer_step: OuterStep | None = None
    """From the last record, under an adaptive schedule."""
    is_final: bool = False
    """Whether this is the run's final model. The trainer scores it before its update, which no round will take."""
    account: Account = Account()


class Release(Message, frozen=True):
    """The round is over: its update is not wanted any more, and another base follows."""


class GoOn(Message, frozen=True):
    """Make inner steps instead of waiting for a base: they go into the next update."""


class Score(Message, frozen=True):
    """Score a base; the trainer's own weights stay what they were."""

    number: int
    table: bytes = b""


class Finish(Message, frozen=True):
    """Hand over the update after the step that is being made."""

    round: int


class Stop(Message, frozen=True):
    """The node is done; `table` names the Shared Base of `round` committed rounds."""

    round: int
    reason: str
    table: bytes = b""
    account: Account = Account()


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
    | HeldOut
    | Scored
    | Released
)
FromNode = Begin | Base | Release | GoOn | Score | Finish | Stop


def without_private_figures(message: FromTrainer, step_tokens: int) -> FromTrainer:
    """Removes figures that depend on private records: no loss, no pace, and tokens as the charter plans them."""
    match message:
        case Progress(step=steps) | UpdateMade(steps=steps):
            return msgspec.structs.replace(message, loss=None, tokens=steps * step_tokens, tokens_per_s=0.0)
        case HeldOut():
            return msgspec.structs.replace(message, loss=None)
        case _:
            return message


def read_order(line: bytes) -> FromNode:
    """Decodes a node's message."""
    return _FROM_NODE.decode(line)


def read_report(line: bytes) -> FromTrainer:
    """Decodes a trainer's message and rounds its figures. Raises ModelError for an invalid one."""
    try:
        message = _FROM_TRAINER.decode(line)
    except msgspec.DecodeError:
        raise ModelError("the trainer sent its node something that is no message") from None
    if isinstance(message, Progress | UpdateMade):
        if not 0 <= message.tokens <= MAX_ROUND:
            raise ModelError(f"the trainer says that it has seen {message.tokens} tokens")
        loss = None if message.loss is None else _coarse(message.loss)
        return msgspec.structs.replace(message, loss=loss, tokens_per_s=_coarse(message.tokens_per_s))
    if isinstance(message, Scored | HeldOut) and message.loss is not None:
        return msgspec.structs.replace(message, loss=_coarse(message.loss))
    if isinstance(message, Imported):
        return Imported(_coarse(message.seconds))
    return message


def _coarse(value: float) -> float:
    return float(f"{value:.{_LOSS_DIGITS}g}")


_FROM_NODE = msgspec.json.Decoder(FromNode)
_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)

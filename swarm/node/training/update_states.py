"""Decides what becomes of a trainer's steps and updates, as a pure state machine that turns events into actions.

Every inner step is in exactly one place: in the trainer's weights, in the *offer* for the open round, in the
*residual* that is added to the next offer, in a committed mean, or in a report that it is lost. This file keeps that
account in a `TrackerState`, which only `advance` changes. `UpdateTracker` (`updates.py`) feeds it events, and carries
out its actions on the vectors.

A round may be committed without this peer's update. The charter's `training.late` then decides whether the steps are
carried into the next round or dropped. After three such rounds in a row they are too old and are dropped anyway, as are
updates that all owners have left out three times. If the model has several fragments, each has its own residual, and
these limits count three rounds per fragment.

Two terms recur. A *whole update* is an entire offer that no round took and that now waits in the residual, which
otherwise holds only what quantisation has lost. An update is *spent* once this peer has revealed its *self-mask*, the
random mask that kept a secure sum unreadable. A spent update must not enter a second sum, so it is never carried.

Secure sums add three cases. A trainer *holds back* an update that is too short for one (`short_updates.py`). Such steps
are not late, so they are kept however many rounds go by. A sum in groups may commit without a contributor of its
roster, whose offer is then carried unless it is spent. And a member's peers may have to take turns.

Some actions are *requests*, which take time and are answered by another event. A request is always the last action.

    RoundEnded --> SubtractResidual --> ResidualSubtracted --+
        |                                                    |
        +--------> CheckNorm <-------------------------------+ <-- LateUpdateAdded
        |              +--> NormChecked --> Store --> Stored | DiskRefused
        +--------> Settle --> Settled
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from swarm.chain.run import Run

MAX_MISSED = 3
"""How many rounds per fragment may go by in a row before uncounted steps are dropped."""

# The reasons that the user is given for an update that is late or lost.
NOT_READY = "it was not ready when the round was committed"
NOT_IN_ROSTER = "the round's roster was closed without it"
TOO_OLD = "three rounds in a row were committed without it"
PARTITIONED = "it was made while this peer was cut off"
TOO_LARGE = "it is above the charter's norm bound"
SPENT = "its self-mask had gone out when its secure sum failed"
GROUP_FAILED = "its self-mask had gone out, and the round's mean lacks its group's sum"
LEFT_OUT = "the round's secure sum was made without it"
OTHERS_TURN = "it was the turn of its member's other peers, who are more than aggregation.peers_per_member"
TOO_FEW_STEPS = "it has too few steps to hide the other updates in a secure sum"
DAMAGED = "a bit of its base had flipped"
RESTARTED = "the round counted one from before this peer's restart"
TAKEN_BACK = "founders have taken back the rounds that it was made on"
LEFT = "this peer left before the next round"
DISK_FULL = "the disk has no room for it"
UNKNOWN = "rounds went by without this peer, and nobody can say what they counted"


def max_missed_rounds(run: Run) -> int:
    """Return after how many missed rounds in a row a peer's uncounted steps are dropped: three for each fragment."""
    return MAX_MISSED * run.fragments.count


# --- state ------------------------------------------------------------------------------------------------------------


class Activity(Enum):
    """What the trainer was last told to do."""

    HANDED_OVER = auto()
    """It has delivered its update, and owes none."""
    ASKED = auto()
    """It owes the update of a round. That update may arrive when the round is already over."""
    WITHOUT_QUORUM = auto()
    """It has delivered its update, and was told to make more steps because no quorum could be reached."""


class StepsFate(Enum):
    """What happens to the trainer's steps since its last update when it gets the next base."""

    KEPT = auto()
    DROPPED = auto()
    DIVERGED = auto()
    """They are dropped, and the inner optimizer forgets its state too."""


@dataclass(frozen=True)
class TrackerState:
    """The account of one trainer's work that no round has counted yet."""

    activity: Activity = Activity.HANDED_OVER
    steps_fate: StepsFate = StepsFate.KEPT
    carried: Mapping[int, int] = field(default_factory=dict[int, int])
    """For each fragment, the tokens of the whole updates that wait in its residual."""
    inherited_tokens: int = 0
    """The tokens in the residual that an earlier process saved. They move to `carried` when the first round begins."""
    has_carried_past_empty_round: bool = False
    """Whether the last record had no updates, and this peer's offer for it has gone into the residual."""
    is_idle: bool = False
    """Whether the trainer has stopped making steps."""
    rounds_begun: int = 0
    """How many rounds this process has begun."""
    spent_round: int = 0
    """The last round in which an earlier process revealed a self-mask. A new update for that round repeats the same
    batches, so it is spent too."""
    counted_round: int = 0
    """The last round whose base includes an update of this process."""
    held_back_round: int = 0
    """The last round for which the trainer has held its update back."""
    missed_rounds: int = 0
    """How many rounds in a row were committed without any update of this peer."""
    left_out_rounds: int = 0
    """In how many rounds in a row all owners have left out this peer's update."""
    zero_updates: int = 0
    """How many updates in a row had steps that changed no weight."""

    @property
    def carried_tokens(self) -> int:
        """The tokens of all whole updates in the residual."""
        return self.inherited_tokens + sum(self.carried.values())

    @property
    def is_first_round(self) -> bool:
        """Whether this is the first round of this process, to which an earlier process may have contributed."""
        return self.rounds_begun == 1

    def carried_into(self, run: Run, round_number: int) -> int:
        """Return the tokens of the whole updates that will go into the offer for a round."""
        return self.carried.get(run.fragments.of_round(round_number), 0)

    def is_late(self, run: Run, round_number: int) -> bool:
        """Return whether the update for a round includes work that an earlier round should have taken."""
        if self.steps_fate is not StepsFate.KEPT:
            return False
        return self.missed_rounds > 0 or (
            self.has_carried_past_empty_round and self.carried_into(run, round_number) > 0
        )


# --- what events and actions talk about -------------------------------------------------------------------------------


@dataclass(frozen=True)
class OfferSummary:
    """The facts about an `Offer` that decide its fate."""

    tokens: int
    is_spent: bool
    was_sent: bool
    """Whether it has entered the all-reduce of any attempt."""
    is_short: bool = False


class RoundResult(Enum):
    """What a round's record says about this peer."""

    UNKNOWN = auto()
    """This peer does not have the record."""
    EMPTY = auto()
    """The record has no updates at all."""
    ABSENT = auto()
    """Its roster has no update of this peer."""
    SURPLUS = auto()
    """This peer has offered an update, but it was the turn of its member's other peers."""
    LISTED = auto()
    """Its roster has an update of this peer, which may or may not have been averaged."""
    AVERAGED_ANOTHER = auto()
    """It has averaged an update of this peer, but not the present offer."""


class Origin(Enum):
    """Why an entire update is left over: it was late, its round had no updates, or the round went by without it."""

    LATE = auto()
    """It arrived when its round was over."""
    EMPTY_ROUND = auto()
    MISSED_ROUND = auto()
    TOO_SHORT = auto()
    """The round went by without it because it had too few steps for a secure sum."""


@dataclass(frozen=True)
class Leftover:
    """A whole update that no round has taken, with the residual already added to it."""

    round: int
    tokens: int
    origin: Origin


# --- events -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SpentRoundKnown:
    """The state folder shows that an earlier process revealed a self-mask in this round."""

    round: int


@dataclass(frozen=True)
class IdlenessChanged:
    """The trainer has stopped making steps, or has resumed."""

    is_idle: bool


@dataclass(frozen=True)
class RoundBegan:
    """This peer begins to work on a round."""

    round: int


@dataclass(frozen=True)
class TrainerAsked:
    """The trainer has got a new base, and was told what to do with its earlier steps."""


@dataclass(frozen=True)
class UpdateHeldBack:
    """The trainer's update for a round is due, but has too few steps for a secure sum."""

    round: int


@dataclass(frozen=True)
class UpdateArrived:
    """The trainer has delivered its update, either for the open round or after that round was over."""

    is_in_time: bool


@dataclass(frozen=True)
class UpdateMeasured:
    """An update with tokens was checked for having changed any weight."""

    is_zero: bool


@dataclass(frozen=True)
class OfferMade:
    """The trainer's update and the residual were added up to the offer for a round."""

    round: int


@dataclass(frozen=True)
class LateUpdateAdded:
    """The residual was added to an update that arrived when its round was over."""

    round: int
    tokens: int


@dataclass(frozen=True)
class OfferLost:
    """No attempt can take the offer. If neither flag is set, the reason is that it was spent in a failed secure sum."""

    round: int
    tokens: int
    is_damaged: bool
    """Whether a bit had flipped in the base from which it was trained."""
    has_diverged: bool
    """Whether its values were refused as too large."""


@dataclass(frozen=True)
class QuorumLost:
    """The trainer was told to continue although its offer is still open."""


@dataclass(frozen=True)
class RoundEnded:
    """A round is over. Unless it was empty, `RoundClosed` follows once all requests are answered."""

    round: int
    result: RoundResult
    offer: OfferSummary | None
    step_tokens: int
    """The tokens of the trainer's steps since its last update."""
    is_counted: bool = False
    """Whether an update of this peer has entered the base."""


@dataclass(frozen=True)
class RoundClosed:
    """The offer of a round is dealt with, which leaves only the steps that were made since."""

    round: int
    step_tokens: int


@dataclass(frozen=True)
class ResidualSubtracted:
    """Answers `SubtractResidual`, with the offer as it is now."""

    round: int
    offer: OfferSummary


@dataclass(frozen=True)
class Settled:
    """Answers `Settle`."""

    round: int
    offer: OfferSummary
    is_within_bound: bool
    """Whether the offer was within the charter's norm bound."""
    is_stored: bool
    """Whether the disk has taken the new residual."""
    averaged_share: float
    """The share of the chunks whose means include the offer."""
    is_left_out: bool
    """Whether no chunk's mean includes it, although other updates from its region were averaged."""
    is_rejected: bool
    """Whether the members' quality votes have rejected the round, which leaves the base unchanged."""


@dataclass(frozen=True)
class NormChecked:
    """Answers `CheckNorm`."""

    leftover: Leftover
    is_within_bound: bool


@dataclass(frozen=True)
class Stored:
    """Answers `Store` if it has succeeded."""

    leftover: Leftover


@dataclass(frozen=True)
class DiskRefused:
    """Answers `Store` if it has failed."""

    leftover: Leftover


@dataclass(frozen=True)
class HeadJumped:
    """The head has moved far from the base on which the uncounted steps were made."""

    round: int
    step_tokens: int


@dataclass(frozen=True)
class RolledBack:
    """The founders have undone the rounds on which the uncounted steps were made."""

    round: int
    step_tokens: int


@dataclass(frozen=True)
class Leaving:
    """This peer is stopping."""

    round: int
    step_tokens: int


Event = (
    SpentRoundKnown
    | IdlenessChanged
    | RoundBegan
    | TrainerAsked
    | UpdateHeldBack
    | UpdateArrived
    | UpdateMeasured
    | OfferMade
    | LateUpdateAdded
    | OfferLost
    | QuorumLost
    | RoundEnded
    | RoundClosed
    | ResidualSubtracted
    | Settled
    | NormChecked
    | Stored
    | DiskRefused
    | HeadJumped
    | RolledBack
    | Leaving
)

# --- actions ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Report:
    """Tell the user that a round has not counted some tokens, and whether they are kept for a later one."""

    round: int
    tokens: int
    reason: str
    kept: bool


@dataclass(frozen=True)
class Forget:
    """Clear the residual of a fragment."""

    fragment: int


@dataclass(frozen=True)
class SubtractResidual:
    """Take the residual, which has these tokens, back out of the offer."""

    tokens: int


@dataclass(frozen=True)
class Settle:
    """Replace the residual by what the round has left of the offer."""


@dataclass(frozen=True)
class CheckNorm:
    """Check an update against the charter's norm bound. One that is too large would spoil every offer that it joins."""

    leftover: Leftover


@dataclass(frozen=True)
class Store:
    """Make a whole update the residual of its fragment."""

    leftover: Leftover


Request = SubtractResidual | Settle | CheckNorm | Store
Action = Report | Forget | Request
Transition = tuple[TrackerState, list[Action]]

# --- transitions ------------------------------------------------------------------------------------------------------


def advance(state: TrackerState, event: Event, run: Run) -> Transition:
    """Return the state after an event, and the actions to carry out in order. `run` has the rules in force."""
    match event:
        case SpentRoundKnown():
            return replace(state, spent_round=event.round), []
        case IdlenessChanged():
            return replace(state, is_idle=event.is_idle), []
        case RoundBegan():
            return _on_round_began(state, event, run)
        case TrainerAsked():
            return replace(state, activity=Activity.ASKED, steps_fate=StepsFate.KEPT), []
        case UpdateHeldBack():
            return replace(state, held_back_round=event.round), []
        case UpdateArrived():
            has_carried_past_empty_round = state.has_carried_past_empty_round and not event.is_in_time
            return replace(
                state, activity=Activity.HANDED_OVER, has_carried_past_empty_round=has_carried_past_empty_round
            ), []
        case UpdateMeasured():
            return replace(state, zero_updates=state.zero_updates + 1 if event.is_zero else 0), []
        case OfferMade():
            # A spent update repeats batches from before the restart. Those steps have also changed the weights of the
            # other fragments, from where they must not reach a later sum. A trainer that does not wait may even repeat
            # more of the spent batches after this update.
            has_further_steps = run.fragments.count > 1 or (run.secure is not None and not run.charter.training.waits)
            if event.round == state.spent_round and has_further_steps:
                state = replace(state, steps_fate=StepsFate.DROPPED)
            return state, []
        case LateUpdateAdded():
            tokens = state.carried_into(run, event.round) + event.tokens
            state = _with_carried(state, run, event.round, tokens)
            return state, [CheckNorm(Leftover(event.round, tokens, Origin.LATE))]
        case OfferLost():
            return _on_offer_lost(state, event, run)
        case QuorumLost():
            return replace(state, activity=Activity.WITHOUT_QUORUM), []
        case RoundEnded():
            return _on_round_ended(state, event, run)
        case RoundClosed():
            return _on_round_closed(state, event, run)
        case ResidualSubtracted():
            state, actions = _forget(state, run, event.round)
            state, more_actions = _on_offer_missed(state, run, event.round, event.offer, is_known=True)
            return state, actions + more_actions
        case Settled():
            return _on_settled(state, event, run)
        case NormChecked():
            return _on_norm_checked(state, event, run)
        case Stored(leftover):
            return _on_stored(state, leftover, run)
        case DiskRefused(leftover):
            if leftover.origin is Origin.EMPTY_ROUND:
                state = replace(state, has_carried_past_empty_round=False)
            return _drop(state, run, leftover.round, leftover.tokens, DISK_FULL)
        case HeadJumped():
            return _on_head_jumped(state, event, run)
        case RolledBack():
            return _on_rolled_back(state, event, run)
        case Leaving():
            return _on_leaving(state, event)


def _on_round_began(state: TrackerState, event: RoundBegan, run: Run) -> Transition:
    """Count the round, and assign any tokens that an earlier process has saved to its fragment."""
    tokens = state.carried_into(run, event.round) + state.inherited_tokens
    state = _with_carried(state, run, event.round, tokens)
    return replace(state, inherited_tokens=0, rounds_begun=state.rounds_begun + 1), []


def _on_leaving(state: TrackerState, event: Leaving) -> Transition:
    """Report the trainer's steps as lost, if a round should already have taken them."""
    is_late = state.activity is Activity.WITHOUT_QUORUM or state.missed_rounds > 0
    if event.step_tokens and is_late:
        return state, [Report(event.round, event.step_tokens, LEFT, kept=False)]
    return state, []


def _on_offer_lost(state: TrackerState, event: OfferLost, run: Run) -> Transition:
    """Drop the whole offer, including the residual of earlier rounds that was part of it."""
    reason = SPENT
    if event.is_damaged:
        reason = DAMAGED
    elif event.has_diverged:
        reason = TOO_LARGE

    if event.has_diverged:
        state = replace(state, steps_fate=StepsFate.DIVERGED)
    elif event.is_damaged:
        state = replace(state, steps_fate=StepsFate.DROPPED)
    state = replace(state, spent_round=0)  # the next steps repeat no batches
    return _drop(state, run, event.round, event.tokens, reason)


def _on_round_ended(state: TrackerState, event: RoundEnded, run: Run) -> Transition:
    """Choose how to continue, from what the record says about this peer and whether it had an offer."""
    offer = event.offer
    if event.result is RoundResult.EMPTY:
        return _on_empty_round(state, event, run)
    if event.result is RoundResult.AVERAGED_ANOTHER and state.is_first_round:
        return _on_earlier_process_counted(state, event, run)
    if offer is None:
        return _on_steps_missed(state, event, run)

    if event.result is RoundResult.SURPLUS:
        # Carrying the offer would give a member the weight of all its peers after all, only with older steps.
        return _drop(replace(state, missed_rounds=0), run, event.round, offer.tokens, OTHERS_TURN)
    if event.result in (RoundResult.LISTED, RoundResult.AVERAGED_ANOTHER):
        counted_round = event.round if event.is_counted else state.counted_round
        state = _with_carried(state, run, event.round, 0)
        return replace(state, missed_rounds=0, counted_round=counted_round), [Settle()]
    return _on_offer_missed(state, run, event.round, offer, is_known=event.result is not RoundResult.UNKNOWN)


def _on_empty_round(state: TrackerState, event: RoundEnded, run: Run) -> Transition:
    """Carry the offer past a record without updates. Such a round asks for none, so it does not count as missed."""
    state = _quorum_regained(state)
    offer = event.offer
    if offer is None:
        if event.round == state.spent_round:
            state = _drop_steps(state)  # they repeat the batches of the update that was spent
        return state, []
    if offer.is_spent:
        return _drop(state, run, event.round, offer.tokens, SPENT)
    return state, [CheckNorm(Leftover(event.round, offer.tokens, Origin.EMPTY_ROUND))]


def _on_earlier_process_counted(state: TrackerState, event: RoundEnded, run: Run) -> Transition:
    """Handle a round that counted the update which this peer made before it restarted.

    That update included the saved residual, so the residual must be removed here in order not to count twice.
    """
    residual_tokens = state.carried_into(run, event.round)
    if event.offer is None:
        state, actions = _forget(state, run, event.round)
        state, more_actions = _on_steps_missed(state, event, run)
        return state, actions + more_actions
    if event.offer.is_spent:
        return _drop(state, run, event.round, event.offer.tokens - residual_tokens, RESTARTED)
    return state, [SubtractResidual(residual_tokens)]


def _on_steps_missed(state: TrackerState, event: RoundEnded, run: Run) -> Transition:
    """Handle a round for which no update was ready. The steps stay with the trainer, or are dropped."""
    state = replace(_quorum_regained(state), missed_rounds=state.missed_rounds + 1)
    actions: list[Action] = []
    if state.is_first_round and event.result is RoundResult.UNKNOWN:
        state, actions = _forget(state, run, event.round)  # the round may have counted the saved residual

    # If held-back steps grew old, a slow member would never gather enough of them.
    if event.round == state.held_back_round and state.steps_fate is StepsFate.KEPT:
        report = Report(event.round, event.step_tokens, TOO_FEW_STEPS, kept=True)
        return replace(state, missed_rounds=0), [*actions, report]

    is_too_old = keeps_steps = False
    if _carries_late_work(run):
        # One step may outlast many rounds, so steps that were too old stay so until the trainer has been told.
        is_too_old = _is_too_old(state, run) or state.steps_fate is StepsFate.DROPPED
        repeats_spent_batches = event.round == state.spent_round
        keeps_steps = not is_too_old and not repeats_spent_batches
    if state.steps_fate is not StepsFate.DIVERGED:
        state = replace(state, steps_fate=StepsFate.KEPT if keeps_steps else StepsFate.DROPPED)

    tokens = event.step_tokens
    if is_too_old and state.carried_tokens:
        tokens += state.carried_tokens
        state, more_actions = _forget_all(state, run)
        actions += more_actions
    reason = TOO_OLD if is_too_old else NOT_READY
    return state, [*actions, Report(event.round, tokens, reason, kept=state.steps_fate is StepsFate.KEPT)]


def _on_offer_missed(
    state: TrackerState, run: Run, round_number: int, offer: OfferSummary, *, is_known: bool
) -> Transition:
    """Handle an offer that its round has not taken. All of it goes into the residual, or is dropped.

    `is_known` says whether this peer has the round's record.
    """
    state = replace(state, missed_rounds=state.missed_rounds + 1)
    if offer.is_spent:
        return _drop(state, run, round_number, offer.tokens, SPENT)
    # Without the record, an update that may have been sent may also have been counted, and nothing may count twice.
    if not is_known and (offer.was_sent or state.is_first_round):
        return _drop(state, run, round_number, offer.tokens, UNKNOWN)
    origin = Origin.TOO_SHORT if offer.is_short and offer.tokens else Origin.MISSED_ROUND
    return state, [CheckNorm(Leftover(round_number, offer.tokens, origin))]


def _on_norm_checked(state: TrackerState, event: NormChecked, run: Run) -> Transition:
    """Request that a whole update is stored, unless it is too large or too old, or the charter drops late work."""
    leftover = event.leftover
    if not event.is_within_bound:
        return _drop(replace(state, steps_fate=StepsFate.DIVERGED), run, leftover.round, leftover.tokens, TOO_LARGE)
    if leftover.origin is Origin.MISSED_ROUND and not _carries_late_work(run):
        return state, [Report(leftover.round, leftover.tokens, NOT_IN_ROSTER, kept=False)]
    if leftover.origin in (Origin.MISSED_ROUND, Origin.TOO_SHORT) and _is_too_old(state, run):
        return _drop(state, run, leftover.round, leftover.tokens, TOO_OLD)
    return state, [Store(leftover)]


def _on_stored(state: TrackerState, leftover: Leftover, run: Run) -> Transition:
    state = _with_carried(state, run, leftover.round, leftover.tokens)
    match leftover.origin:
        case Origin.LATE:
            return state, []  # its steps were reported when their round ended
        case Origin.EMPTY_ROUND:
            return replace(state, has_carried_past_empty_round=True), []
        case Origin.MISSED_ROUND:
            reason = PARTITIONED if state.activity is Activity.WITHOUT_QUORUM else NOT_IN_ROSTER
            return state, [Report(leftover.round, leftover.tokens, reason, kept=True)]
        case Origin.TOO_SHORT:
            return state, [Report(leftover.round, leftover.tokens, TOO_FEW_STEPS, kept=True)]


def _on_settled(state: TrackerState, event: Settled, run: Run) -> Transition:
    """Decide about the steps after an offer that was in the roster, and drop a residual that keeps being left out."""
    if not event.is_within_bound:
        state = replace(state, steps_fate=StepsFate.DIVERGED)
    elif event.is_rejected:
        state = replace(state, steps_fate=StepsFate.DROPPED)  # the later steps build on the rejected update

    if run.charter.masks_in_groups and event.averaged_share < 1:
        return _on_missing_from_sum(state, event, run)

    left_out_rounds = state.left_out_rounds + 1 if event.is_left_out else 0
    if left_out_rounds < max_missed_rounds(run):
        return replace(state, left_out_rounds=left_out_rounds), []
    state, actions = _forget_all(replace(state, left_out_rounds=0), run)
    return state, [*actions, Report(event.round, event.offer.tokens, TOO_OLD, kept=False)]


def _on_missing_from_sum(state: TrackerState, event: Settled, run: Run) -> Transition:
    """Handle an offer that a committed sum in groups lacks. It is in the residual as a whole, unless it is spent."""
    offer = event.offer
    if offer.is_spent:
        lost_tokens = math.ceil(offer.tokens * (1 - event.averaged_share))
        return replace(state, left_out_rounds=0), [Report(event.round, lost_tokens, GROUP_FAILED, kept=False)]
    if not event.is_within_bound:
        return _drop(state, run, event.round, offer.tokens, TOO_LARGE)
    if not event.is_stored:
        return _drop(state, run, event.round, offer.tokens, DISK_FULL)
    if not _carries_late_work(run):
        return _drop(state, run, event.round, offer.tokens, LEFT_OUT)

    state = _with_carried(state, run, event.round, offer.tokens)
    left_out_rounds = state.left_out_rounds + 1
    if left_out_rounds < max_missed_rounds(run):
        return replace(state, left_out_rounds=left_out_rounds), [Report(event.round, offer.tokens, LEFT_OUT, kept=True)]

    # A member may be left out for many rounds. All their updates together would be far longer than anyone else's.
    report = Report(event.round, state.carried_tokens, TOO_OLD, kept=False)
    state, actions = _forget_all(replace(state, left_out_rounds=0), run)
    return state, [*actions, report]


def _on_round_closed(state: TrackerState, event: RoundClosed, run: Run) -> Transition:
    """Decide about the steps that were made beside the offer while there was no quorum."""
    actions: list[Action] = []
    if state.activity is Activity.WITHOUT_QUORUM:
        state = _quorum_regained(state)
        if not _carries_late_work(run):
            state = _drop_steps(state)
        actions.append(Report(event.round, event.step_tokens, PARTITIONED, kept=state.steps_fate is StepsFate.KEPT))

    # The count starts again once the old steps are dropped. An idle trainer has none that could grow old.
    if _is_too_old(state, run) or (state.is_idle and not state.carried_tokens):
        state = replace(state, missed_rounds=0)
    return state, actions


def _on_head_jumped(state: TrackerState, event: HeadJumped, run: Run) -> Transition:
    report = Report(event.round, max(event.step_tokens, state.carried_tokens), TOO_OLD, kept=False)
    state, actions = _forget_all(state, run)
    return replace(_drop_steps(state), missed_rounds=0), [report, *actions]


def _on_rolled_back(state: TrackerState, event: RolledBack, run: Run) -> Transition:
    """Drop everything that the trainer has made, and its optimizer's state."""
    tokens = max(event.step_tokens, state.carried_tokens)
    state, actions = _forget_all(_quorum_regained(state), run)
    if tokens:
        actions.insert(0, Report(event.round, tokens, TAKEN_BACK, kept=False))
    state = replace(
        state,
        steps_fate=StepsFate.DIVERGED,
        inherited_tokens=0,
        spent_round=0,
        counted_round=0,
        held_back_round=0,
        missed_rounds=0,
        left_out_rounds=0,
    )
    return state, actions


def _carries_late_work(run: Run) -> bool:
    """Return whether the charter carries late work into the next round, instead of dropping it."""
    return run.charter.training.late == "carry"


def _is_too_old(state: TrackerState, run: Run) -> bool:
    return state.missed_rounds >= max_missed_rounds(run)


def _quorum_regained(state: TrackerState) -> TrackerState:
    """End `Activity.WITHOUT_QUORUM`, because a round has ended."""
    if state.activity is Activity.WITHOUT_QUORUM:
        return replace(state, activity=Activity.HANDED_OVER)
    return state


def _drop_steps(state: TrackerState) -> TrackerState:
    """Drop the trainer's steps, without undoing the stronger `StepsFate.DIVERGED`."""
    return replace(state, steps_fate=StepsFate.DROPPED) if state.steps_fate is StepsFate.KEPT else state


def _with_carried(state: TrackerState, run: Run, round_number: int, tokens: int) -> TrackerState:
    """Set the tokens that wait in the residual of a round's fragment."""
    return replace(state, carried={**state.carried, run.fragments.of_round(round_number): tokens})


def _forget(state: TrackerState, run: Run, round_number: int) -> Transition:
    """Clear the residual of a round's fragment."""
    return _with_carried(state, run, round_number, 0), [Forget(run.fragments.of_round(round_number))]


def _forget_all(state: TrackerState, run: Run) -> Transition:
    """Clear the residuals of all fragments."""
    return replace(state, carried={}), [Forget(fragment) for fragment in range(run.fragments.count)]


def _drop(state: TrackerState, run: Run, round_number: int, tokens: int, reason: str) -> Transition:
    """Clear the residual of a round's fragment, and report these tokens as lost."""
    state, actions = _forget(state, run, round_number)
    return state, [*actions, Report(round_number, tokens, reason, kept=False)]

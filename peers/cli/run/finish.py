"""`tapestry run finish`: the learning rate decays, a final round follows, and every peer exports the model and ends.

The command signs an amendment to the charter. `steering` is its view of the run, in which `rules` has the charter with
all amendments so far, and `end` is the newest commit record.
"""

from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli.output import JsonFlag
from peers.cli.run.access import InviteArgument, KeyOption, find_access
from peers.cli.run.enacting import describe_documents, enact, open_steering
from peers.cli.run.visit import Outcome, Visit, check_member, visit_run
from peers.terminal.figures import format_count, format_duration
from swarm.charter import proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.clock import unix_s
from swarm.compat.charters import scoring_rounds
from swarm.errors import UsageError
from swarm.node.lifecycle.config import RETURN_FROM_OFFLINE_S
from swarm.telemetry.warnings import HOW_TO_SCORE, earlier_was_better
from swarm.versioning import serialization

if TYPE_CHECKING:
    from swarm.chain.held_out import Curve
    from swarm.observer.steering import Steering

USUAL_SHARE = 0.1
"""The default length of the decay, as a share of the rounds so far."""
_MIN_PASSES = 2
"""The default decay averages every fragment of the model at least this often."""
_MAX_ROUNDS = 10**9
_MIN_SCORING_WAIT_S = 1
_MAX_SCORING_WAIT_S = 86_400
_WAKING_S = 60
"""The time that the trainers of a resting run get to announce themselves for the last round."""
_WHERE_THE_MODEL_GOES = "then every running peer writes the model to final-model in its state folder, and ends"
_NO_SCORE = f"the final model gets no score on record: {HOW_TO_SCORE}"


def finish(
    invite: InviteArgument = None,
    identity: KeyOption = None,
    rounds: Annotated[
        int | None,
        typer.Option(
            metavar="N", ge=1, le=_MAX_ROUNDS, description="Rounds of decay; by default about a tenth of those so far."
        ),
    ] = None,
    now: Annotated[bool, typer.Option("--now", description="End with the next round, without a decay.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", description="Call off an end that is not reached yet.")] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", description="Also show the amendment, the held-out loss and the last score.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """End the run: the learning rate falls to a hundredth, then every peer exports the model and ends."""
    if [rounds is not None, now, cancel].count(True) > 1:
        raise UsageError("give only one of --rounds, --now and --cancel")
    if cancel:
        rounds = 0
    elif now:
        rounds = 1
    invite, identity = find_access(invite, identity, check_member)
    outcome = visit_run(invite, identity, check_member, partial(finish_run, rounds))
    if not (verbose or cancel):
        outcome = outcome.without_details()
    outcome.show(as_json=as_json)


async def finish_run(rounds: int | None, visit: Visit) -> Outcome:
    """Amend the charter so that the run ends after this many more rounds.

    As in the charter's `final_rounds`, 0 means that the run does not end. None chooses the usual number.
    """
    steering = await open_steering(visit)
    if rounds == 0:
        return await _call_off_end(visit, steering)
    if steering.end.is_finish_postponed and steering.rules.charter.run.final_rounds:
        raise UsageError(
            f"the run is retraining, and finishes by itself with round {steering.end.rules.last_round}. For another "
            "end, type `tapestry run finish --cancel` first"
        )
    if rounds is None:
        if steering.rules.charter.run.final_rounds:
            raise UsageError("the run is finishing already: give --rounds, --now or --cancel to change that")
        # The rate of a resting run has decayed already.
        rounds = 1 if steering.is_resting() else _usual_decay_rounds(steering.rules.charter, steering.end.round)
    return await _schedule_end(visit, steering, rounds)


async def _call_off_end(visit: Visit, steering: "Steering") -> Outcome:
    rules = steering.rules
    run = replace(rules.charter.run, final_rounds=0, scoring_seconds=0)
    if run == rules.charter.run:
        return _unchanged(rules)
    amendment = proposal.next_epoch(rules, replace(rules.charter, run=run), "the run goes on")
    outcome = describe_documents([amendment], rules)
    await enact(visit, steering, [amendment], outcome)
    return outcome


async def _schedule_end(visit: Visit, steering: "Steering", rounds: int) -> Outcome:
    """End the run after `rounds` more rounds, in which the learning rate decays."""
    rules = steering.rules
    charter = rules.charter
    position = steering.end

    final_rounds = rounds
    if position.rules.finish_from:
        # The run is finishing already. `final_rounds` counts from the record that began that decay, so that the rate
        # does not jump back to its peak. So add the rounds since then.
        final_rounds += position.round - position.rules.finish_from + 1

    # If the run provides its peers' text, one more round without updates measures the final model's held-out loss.
    curve = steering.curve() if charter.data.main_corpora else None
    is_scored = _has_recorded_corpus(rules) and bool(scoring_rounds(charter))
    scoring_wait_s = 0
    if is_scored:
        final_rounds += 1
        has_been_scored = curve is not None and bool(curve.recent)
        scoring_wait_s = _scoring_wait_s(charter, rounds, position.round) if has_been_scored else _MIN_SCORING_WAIT_S
        if steering.is_resting():
            scoring_wait_s = max(scoring_wait_s, _waking_s(steering))

    run = replace(charter.run, final_rounds=final_rounds, scoring_seconds=scoring_wait_s)
    if run == charter.run:
        return _unchanged(rules)
    reason = f"the run finishes after {format_count(rounds, 'more round')}"
    amendment = proposal.next_epoch(rules, replace(charter, run=run), reason)
    outcome = describe_documents([amendment], rules)
    effects = list(outcome.lines)
    _check_ends_in_time(charter, rounds)

    if rounds > 1:
        outcome.add(_describe_decay(charter, rounds))
    if curve is not None and curve.recent:
        _add_held_out_loss(outcome, curve, position.round)
    outcome.add_detail(*(_describe_scoring(scoring_wait_s) if is_scored else [_NO_SCORE]))

    about_the_model = [_WHERE_THE_MODEL_GOES, _where_to_get_the_model(visit)]
    enacted = Outcome()
    await enact(visit, steering, [amendment], enacted)
    if enacted.fields["in_force"]:
        outcome.details.update(effects, enacted.details)  # The number of the last round says it all.
        outcome.add(*enacted.lines, *about_the_model, **enacted.fields)
    else:  # The next step comes last, and that is for the others to sign.
        outcome.add(*about_the_model, *enacted.lines, **enacted.fields)
    return outcome


def _unchanged(rules: Rules) -> Outcome:
    return Outcome({"run_id": rules.run_id, "changes": {}, "in_force": True}, ["that is in force already"])


def _has_recorded_corpus(rules: Rules) -> bool:
    """Return whether peers can train on the run's text, and that includes the corpus whose loss the records state."""
    from swarm.chain.held_out import recorded_corpus

    founding = rules
    while founding.previous is not None:
        founding = founding.previous
    recorded = recorded_corpus(founding.charter)
    data = rules.charter.data
    if recorded is None or not data.main_corpora:
        return False
    return any(corpus.digest == recorded.digest for corpus in data.corpora)


def _waking_s(steering: "Steering") -> int:
    """Return the time that the trainers of a resting run need to come back. Shared PCs may be resting offline."""
    if steering.rules.charter.admits_volunteers and not steering.has_trainer_online():
        return round(RETURN_FROM_OFFLINE_S)
    return _WAKING_S


def _scoring_wait_s(charter: Charter, rounds: int, rounds_so_far: int) -> int:
    """Return how long the last round waits for a trainer to score the model, since trainers may come only at night.

    It waits for as long as the decay takes, but at most for a day, and for half of the time that then remains until
    the charter expires.
    """
    decay_s = (rounds - 1) * _round_seconds(charter, rounds_so_far)
    spare_s = charter.run.expires - unix_s() - decay_s
    return max(_MIN_SCORING_WAIT_S, int(min(decay_s, _MAX_SCORING_WAIT_S, spare_s / 2)))


def _check_ends_in_time(charter: Charter, rounds: int) -> None:
    """Refuse a decay that would last beyond the charter's expiry."""
    earliest_end_s = unix_s() + (rounds - 1) * charter.training.round_seconds
    if earliest_end_s > max(unix_s(), charter.run.expires) + 1:
        raise UsageError("the run's days end before that: give fewer --rounds, or first `tapestry run set --days N`")


def _describe_decay(charter: Charter, rounds: int) -> str:
    min_decay_s = rounds * charter.training.round_seconds
    duration = f", which take at least {format_duration(min_decay_s)}" if min_decay_s else ""
    return f"the learning rate falls to a hundredth in {rounds:,} rounds{duration}"


def _add_held_out_loss(outcome: Outcome, curve: "Curve", current_round: int) -> None:
    """Report the newest held-out loss on record, and an earlier round if that had a lower one."""
    scored_round, loss = curve.recent[-1]
    outcome.add_detail(
        f"the held-out loss is {loss:.3f} after round {scored_round}, and the run stands at round {current_round}",
        held_out=loss,
        held_out_round=scored_round,
        better_round=None,
    )
    if curve.better is not None:
        better_round, lower_loss = curve.better
        outcome.add(earlier_was_better(better_round, lower_loss), better_round=better_round)


def _describe_scoring(wait_s: int) -> list[str]:
    when = f"comes within {format_duration(wait_s)}" if wait_s > _MIN_SCORING_WAIT_S else "is online"
    return [
        f"a last round scores the final model if a built-in trainer on the run's text {when}",
        f"otherwise {_NO_SCORE}",
    ]


def _where_to_get_the_model(visit: Visit) -> str:
    """Return advice on getting the model after the end. A consortium's server is no auxiliary peer, so it has none."""
    from swarm.net import wire

    announced = visit.entrance.announcements
    if any(announced[seed].phase == "auxiliary" for seed in visit.entrance.seeds if seed in announced):
        return (
            "`tapestry export INVITE --out model/` gets it while the server runs, as with `tapestry bootstrap --stay`"
        )

    releases = [visit.entrance.release_of(seed) for seed in visit.entrance.seeds if seed not in announced]
    notices_release = serialization.release_of(wire.TellFinish)
    if any(release and not serialization.is_newer(notices_release, release) for release in releases):
        return (
            "Leave the server running, because it tells peers that were off. It keeps no model, so they and "
            "`tapestry export INVITE` get that from a finished peer that has stayed, or is started again with "
            "`tapestry join INVITE --no-trainer --stay`"
        )
    return (
        "No server of this invite keeps the model, so `tapestry export` then needs a state folder. Peers that are off "
        "are not told of the end: give their owners a copy of final-model"
    )


def _usual_decay_rounds(charter: Charter, rounds_so_far: int) -> int:
    """Return the default length of the decay.

    It takes at most half of the time that the run has left, since rounds may last longer than `round_seconds`.
    """
    max_rounds = int((charter.run.expires - unix_s()) / _round_seconds(charter, rounds_so_far) / 2)
    wanted = max(round(USUAL_SHARE * rounds_so_far), _MIN_PASSES * charter.training.fragments)
    return max(1, min(max_rounds, wanted))


def _round_seconds(charter: Charter, rounds_so_far: int) -> float:
    """Return the charter's length of a round, or else the average of the run so far."""
    if charter.training.round_seconds:
        return charter.training.round_seconds
    return max(1.0, unix_s() - charter.run.created) / max(1, rounds_so_far)

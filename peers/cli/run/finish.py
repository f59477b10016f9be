"""`tapestry run finish`: the learning rate decays, a final round follows, and every peer exports the model and ends."""

from functools import partial
from typing import Annotated

import typer
from msgspec.structs import replace

from peers.cli.output import JsonFlag
from peers.cli.run.enacting import describe_documents, enact, open_steering
from peers.cli.run.visit import InviteArgument, KeyOption, Outcome, Visit, check_member, visit_run
from peers.terminal.figures import format_count, format_duration
from swarm.charter import proposal
from swarm.charter.manifest import Charter
from swarm.clock import unix_s
from swarm.compat.charters import scoring_rounds
from swarm.errors import UsageError
from swarm.telemetry.warnings import HOW_TO_SCORE, earlier_was_better

USUAL_SHARE = 0.1
"""Of the rounds so far."""
_MIN_TURNS = 2
"""Every fragment of the model is averaged so often in the usual decay."""
_MAX_ROUNDS = 10**9
_LONGEST_WAIT_S = 86_400


def finish(
    invite: InviteArgument,
    identity: KeyOption,
    rounds: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, max=_MAX_ROUNDS, help="Rounds of decay; by default about a tenth of those so far."
        ),
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="End with the next round, without a decay.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Call off an end that is not reached yet.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """End the run: the learning rate falls to a hundredth, then every peer exports the model and ends."""
    if (rounds is not None) + now + cancel > 1:
        raise UsageError("give only one of --rounds, --now and --cancel")
    span = 0 if cancel else 1 if now else rounds
    visit_run(invite, identity, check_member, partial(finish_run, span)).show(as_json=as_json)


async def finish_run(span: int | None, at: Visit) -> Outcome:
    """`span` is the number of rounds that are still to come; None for the usual number, and 0 for no end."""
    steering = await open_steering(at)
    rules, end = steering.rules, steering.end
    charter = rules.charter
    if span is None and charter.run.final_rounds:
        raise UsageError("the run is finishing already: give --rounds, --now or --cancel to change that")
    span = _usual_span(charter, end.round) if span is None else span
    # The rounds count from the record that began the decay, so that the rate does not begin at its peak again.
    made = end.round - end.rules.finish_from + 1 if end.rules.finish_from else 0
    curve = steering.curve() if span and charter.data.corpora else None
    is_scored = bool(span and charter.data.corpora and scoring_rounds(charter))  # in one more round, without updates
    # Trainers may come only at night. A founder who has time for a long decay also has time to wait for one.
    decay_s = (span - 1) * _round_s(charter, end.round) if curve and curve.recent else 0
    wait_s = max(1, int(min(decay_s, _LONGEST_WAIT_S, (charter.run.expires - unix_s() - decay_s) / 2)))
    run = replace(charter.run, final_rounds=made + span + is_scored if span else 0, scoring_seconds=is_scored * wait_s)
    if run == charter.run:
        return Outcome({"run_id": rules.run_id, "changes": {}, "in_force": True}, ["that is in force already"])
    reason = f"the run finishes after {format_count(span, 'more round')}" if span else "the run goes on"
    amendment = proposal.next_epoch(rules, replace(charter, run=run), reason)
    outcome = describe_documents([amendment], rules)
    if span > 1:
        least_s = span * charter.training.round_seconds
        takes = f", which take at least {format_duration(least_s)}" if least_s else ""
        outcome.add(f"the learning rate falls to a hundredth in {span:,} rounds{takes}")
    if span and unix_s() + (span - 1) * charter.training.round_seconds > max(unix_s(), charter.run.expires) + 1:
        raise UsageError("the run's days end before that: give fewer --rounds, or first `tapestry run set --days N`")
    if curve and curve.recent:
        (scored, loss), better = curve.recent[-1], curve.better
        newest = f"the held-out loss is {loss:.3f} after round {scored}, and the run stands at round {end.round}"
        outcome.add(newest, held_out=loss, held_out_round=scored, better_round=better and better[0])
        if better is not None:
            outcome.add(earlier_was_better(*better))
    if is_scored:
        when = f"comes within {format_duration(wait_s)}" if wait_s > 1 else "is online"
        outcome.add(f"a last round scores the final model if a built-in trainer on the run's text {when}")
    if span:
        outcome.add(f"{'otherwise ' * is_scored}the final model gets no score on record: {HOW_TO_SCORE}")
    where_to_get_it = _where_to_get_the_model(at)
    await enact(at, steering, [amendment], outcome)
    if span:
        outcome.add(f"then every peer writes the model to final-model in its state folder, and ends. {where_to_get_it}")
    return outcome


def _where_to_get_the_model(at: Visit) -> str:
    """Only a server that is an auxiliary peer has the model after the end. A consortium's server is none."""
    announced = at.entrance.known
    if any(announced[seed].phase == "auxiliary" for seed in at.entrance.seeds if seed in announced):
        return "`tapestry bootstrap --stay` goes on to give the model to `tapestry export` and to peers that were off"
    return (
        "No server of this invite keeps the model, so `tapestry export` then needs a state folder. Peers that are off "
        "are not told of the end: give their owners a copy of final-model"
    )


def _usual_span(charter: Charter, rounds_so_far: int) -> int:
    """Half of the time that the run has left is the most, since rounds may take longer than `round_seconds`."""
    most = int((charter.run.expires - unix_s()) / _round_s(charter, rounds_so_far) / 2)
    return max(1, min(most, max(round(USUAL_SHARE * rounds_so_far), _MIN_TURNS * charter.training.fragments)))


def _round_s(charter: Charter, rounds_so_far: int) -> float:
    return charter.training.round_seconds or max(1.0, unix_s() - charter.run.created) / max(1, rounds_so_far)

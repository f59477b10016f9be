"""A run's past as statements name it: its charter, its bases and the seats of its rounds."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from peers.provenance.statement import STATE_DIGEST, Base, Counted, Parent, Span
from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.signing import run_id, verify_charter
from swarm.errors import CharterError, LineageError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sync.folder import VerifiedRound


def read_run(state: Path, expected_run_id: str | None) -> Run:
    """The run of a state folder, verified by its founders' signatures. An expired run is accepted.

    Raises:
        UsageError: there is no charter.
        LineageError: the signatures are not sufficient, or the charter is another run's.
    """
    if not (state / CHARTER_NAME).is_file():
        raise UsageError(f"{state} is not a peer's state folder: there is no {CHARTER_NAME} in it")
    return read_run_from_charter(state / CHARTER_NAME, expected_run_id)


def read_run_from_charter(path: Path, expected_run_id: str | None) -> Run:
    """The run of a charter file. Raises as `read_run`."""
    signed = files.read(path)
    if expected_run_id is not None and run_id(signed.charter) != expected_run_id:
        raise LineageError(f"{path} is the charter of run {run_id(signed.charter)}, not of {expected_run_id}")
    try:
        return Run(verify_charter(signed))
    except CharterError as error:
        raise LineageError(f"{path}: {error}") from None


def base_at(run: Run, mark: ChainPosition) -> Base:
    """A point of the chain, as statements name it."""
    return Base(
        run_id=run.id,
        run_name=run.charter.run.name,
        round=mark.round,
        record=mark.digest.hex(),
        state=mark.state_digest.hex(),
        epoch=mark.rules.epoch,
        origin=run.charter.model.origin,
        licence=run.charter.model.licence,
        frozen=run.charter.model.adapter.frozen_digest,
    )


def find_round(run: Run, steps: Iterable[VerifiedRound], state: str) -> int | None:
    """The first round that led to a state, in hex; None if no round did. `steps` begin with round 1."""
    marks = [ChainPosition.genesis(run), *(step.after for step in steps)]
    return next((mark.round for mark in marks if mark.state_digest.hex() == state), None)


def check_parents(run: Run, steps: Iterable[VerifiedRound], parents: Iterable[Parent]) -> None:
    """Whether this chain has every Shared Base among the parents, except for those that are called withdrawn.

    Raises:
        LineageError: a base is missing in the chain, or is there although it is called withdrawn.
    """
    states = {run.genesis.charter.model.state_digest, *(step.after.state_digest.hex() for step in steps)}
    for parent in parents:
        if parent.domain != "shared":
            continue
        is_there = parent.digest.get(STATE_DIGEST) in states
        if not is_there and parent.relation != "withdrawn":
            raise LineageError(f"a missing parent: {parent.name} is no state in the chain of run {run.id}")
        if is_there and parent.relation == "withdrawn":
            raise LineageError(f"{parent.name} is a state in the chain of run {run.id}, and is said to be withdrawn")


# --- spans ------------------------------------------------------------------------------------------------------------

_Participant = tuple[PeerId, str, str, int]
"""Peer, member, region, weight."""


def spans_of(run: Run, steps: Iterable[VerifiedRound]) -> tuple[Span, ...]:
    """Members' seats and weights over the rounds. Successive rounds with equal rosters and weights form one span.

    Where rounds are due after seconds, weights differ in every round, and a span for each would outgrow a statement
    within weeks. Such a run has one span, with the summed weights of the updates that counted.
    """
    rounds = [step.decided for step in steps]
    if run.charter.training.due == "seconds" and rounds:
        sums = _sums(rounds)
        return (_span(rounds, [(*key, sums[key][0]) for key in sorted(sums)]),)
    found: list[tuple[list[Decided], list[_Participant]]] = []
    for each in rounds:
        pairs = zip(each.roster.participants, each.roster.weights, strict=True)
        participants = [
            (participant.peer, participant.member, participant.region, weight) for participant, weight in pairs
        ]
        if not found or (
            found[-1][1] != participants and not each.value.is_empty
        ):  # nobody has a weight in an empty round
            found.append(([], participants))
        found[-1][0].append(each)
    return tuple(_span(*each) for each in found)


def _sums(rounds: Sequence[Decided]) -> dict[tuple[PeerId, str, str], tuple[int, int, int]]:
    """Weight, rounds and tokens of the updates that counted, by peer, member and region."""
    sums: dict[tuple[PeerId, str, str], tuple[int, int, int]] = {}
    for each in rounds:
        for number in each.counted:
            participant = each.roster.participants[number]
            weight, count, tokens = sums.get(
                key := (participant.peer, participant.member, participant.region), (0, 0, 0)
            )
            sums[key] = weight + each.roster.weights[number], count + 1, tokens + participant.tokens
    return sums


def _span(rounds: Sequence[Decided], participants: Iterable[_Participant]) -> Span:
    sums, roster = _sums(rounds), list[Counted]()
    for peer, member, region, weight in participants:
        _, count, tokens = sums.get((peer, member, region), (0, 0, 0))
        roster.append(Counted(peer=peer, member=member, region=region, weight=weight, rounds=count, tokens=tokens))
    rejected = sum(each.value.is_rejected for each in rounds)
    return Span(first=rounds[0].value.round, last=rounds[-1].value.round, rejected=rejected, roster=tuple(roster))

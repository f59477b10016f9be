"""Reads a run's charter from disk, and summarises its verified rounds in the form that lineage statements use.

A *lineage statement* is a signed account of where a model comes from (`peers.provenance.statement`). Signing and
verifying both call these functions, so that a verifier can recompute what a statement claims.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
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

_Contributor = tuple[PeerId, str, str]
"""A peer, its member and its region."""
_WeightedRoster = list[tuple[_Contributor, int]]


def read_run(state: Path, expected_run_id: str | None) -> Run:
    """Return the run of a state folder, after verifying its founders' signatures. An expired run is accepted.

    Raises:
        UsageError: there is no charter.
        LineageError: the signatures are not sufficient, or the charter is another run's.
    """
    if not (state / CHARTER_NAME).is_file():
        raise UsageError(f"{state} is not a peer's state folder: there is no {CHARTER_NAME} in it")
    return read_run_from_charter(state / CHARTER_NAME, expected_run_id)


def read_run_from_charter(path: Path, expected_run_id: str | None) -> Run:
    """Return the run of a charter file. Raises as `read_run`."""
    signed = files.read(path)
    if expected_run_id is not None and run_id(signed.charter) != expected_run_id:
        raise LineageError(f"{path} is the charter of run {run_id(signed.charter)}, not of {expected_run_id}")
    try:
        return Run(verify_charter(signed))
    except CharterError as error:
        raise LineageError(f"{path}: {error}") from None


def base_at(run: Run, position: ChainPosition) -> Base:
    """Describe the Shared Base at a position of the chain, as statements do."""
    return Base(
        run_id=run.id,
        run_name=run.charter.run.name,
        round=position.round,
        record=position.digest.hex(),
        state=position.state_digest.hex(),
        epoch=position.rules.epoch,
        origin=run.charter.model.origin,
        licence=run.charter.model.licence,
        frozen=run.charter.model.adapter.frozen_digest,
        predecessor=run.charter.run.predecessor,
    )


def find_round(run: Run, verified_rounds: Iterable[VerifiedRound], state: str) -> int | None:
    """Return the first round that led to the state with this hex digest, or None. The rounds begin with 1."""
    positions = [ChainPosition.genesis(run), *(verified.after for verified in verified_rounds)]
    for position in positions:
        if position.state_digest.hex() == state:
            return position.round
    return None


def check_parents(run: Run, verified_rounds: Iterable[VerifiedRound], parents: Iterable[Parent]) -> None:
    """Check that the chain contains every Shared Base among the parents, except for those declared withdrawn.

    A base is *withdrawn* if a model was built on it, but its round has been rolled back since.

    Raises:
        LineageError: a base is missing from the chain, or is there although it is declared withdrawn.
    """
    states = {
        run.genesis.charter.model.state_digest,
        *(verified.after.state_digest.hex() for verified in verified_rounds),
    }
    for parent in parents:
        if parent.domain != "shared":
            continue
        is_in_chain = parent.digest.get(STATE_DIGEST) in states
        if not is_in_chain and parent.relation != "withdrawn":
            raise LineageError(f"a missing parent: {parent.name} is no state in the chain of run {run.id}")
        if is_in_chain and parent.relation == "withdrawn":
            raise LineageError(f"{parent.name} is a state in the chain of run {run.id}, and is said to be withdrawn")


def spans_of(run: Run, verified_rounds: Iterable[VerifiedRound]) -> tuple[Span, ...]:
    """Summarise who took part in the rounds. Successive rounds with equal rosters and weights form one span.

    If a run's rounds are due by time, the weights differ in every round, and a span for each would outgrow a statement
    within weeks. Such a run has one span, with the summed weights of the updates that counted.
    """
    rounds = [verified.decided for verified in verified_rounds]
    if run.charter.training.due == "seconds" and rounds:
        totals = _sum_contributions(rounds)
        summed_roster = [(contributor, totals[contributor].weight) for contributor in sorted(totals)]
        return (_make_span(rounds, summed_roster),)

    groups: list[tuple[list[Decided], _WeightedRoster]] = []
    for decided in rounds:
        roster = _weighted_roster(decided)
        if groups:
            group_rounds, group_roster = groups[-1]
            # Nobody has a weight in a round without updates, so it does not start a new span.
            if roster == group_roster or decided.value.is_empty:
                group_rounds.append(decided)
                continue
        groups.append(([decided], roster))
    return tuple(_make_span(group_rounds, group_roster) for group_rounds, group_roster in groups)


def _weighted_roster(decided: Decided) -> _WeightedRoster:
    contributors = [(entry.peer, entry.member, entry.region) for entry in decided.roster.participants]
    return list(zip(contributors, decided.roster.weights, strict=True))


@dataclass
class _Totals:
    """The sums over one contributor's updates."""

    weight: int = 0
    rounds: int = 0
    tokens: int = 0


def _sum_contributions(rounds: Sequence[Decided]) -> dict[_Contributor, _Totals]:
    """Add up the updates that counted in these rounds."""
    totals: dict[_Contributor, _Totals] = defaultdict(_Totals)
    for decided in rounds:
        for index in decided.counted:
            participant = decided.roster.participants[index]
            total = totals[participant.peer, participant.member, participant.region]
            total.weight += decided.roster.weights[index]
            total.rounds += 1
            total.tokens += participant.tokens
    return totals


def _make_span(rounds: Sequence[Decided], roster: _WeightedRoster) -> Span:
    totals = _sum_contributions(rounds)
    entries: list[Counted] = []
    for contributor, weight in roster:
        peer, member, region = contributor
        total = totals.get(contributor, _Totals())
        entries.append(
            Counted(peer=peer, member=member, region=region, weight=weight, rounds=total.rounds, tokens=total.tokens)
        )
    rejected = sum(1 for decided in rounds if decided.value.is_rejected)
    return Span(first=rounds[0].value.round, last=rounds[-1].value.round, rejected=rejected, roster=tuple(entries))

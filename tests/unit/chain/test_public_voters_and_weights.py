"""Tests who may vote in a public run, and how much weight its unchecked volunteers have together."""

from dataclasses import replace
from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster, check_next_leader, reference_tokens_of
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing, Verdict, pack_verdicts, verdict_key
from swarm.chain.volunteer_weights import cap_unchecked_volunteers
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Charter, Mean
from swarm.charter.needs import with_needs
from swarm.charter.rules import OPEN_MEMBER, check_charter
from swarm.errors import CharterError, ProtocolError
from swarm.net import wire
from swarm.reduce.input_limits import InputLimits
from swarm.vector.weights import MAX_WEIGHT
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.simulation import REGIONS, peer_identity
from tests.unit.chain.committee_rosters import roster_with_traits

PUBLIC = with_needs(
    change_charter(
        with_timed_rounds(legacy_charter(1, regions=REGIONS[:1])),
        admission={"volunteers": "train"},
        aggregation=Mean(guarded=True),
        weights={"audited": True},
    )
)
PEER_IDS = [peer_identity(number).peer_id for number in range(64)]
SERVER = "member auxiliary"


@pytest.mark.parametrize("quorum", ["committee", "majority"])
@pytest.mark.parametrize(
    "peers",
    [
        pytest.param([SERVER, "volunteer", "volunteer", "volunteer"], id="too few admitted peers for a committee"),
        pytest.param(["member leaves", "volunteer", "volunteer"], id="the only admitted peer leaves"),
        pytest.param(["member leaves", "member nat", "volunteer"], id="the only dialable admitted peer leaves"),
        pytest.param(["member", "member nat", "member nat", "volunteer"], id="only one admitted peer is dialable"),
    ],
)
def test_only_admitted_peers_vote_and_one_of_them_can_lead(quorum: str, peers: list[str]) -> None:
    run = Run(change_charter(PUBLIC, quorum={"kind": quorum}))

    voter_set = VoterSet.after(run, roster_with_traits(*peers))

    assert all("member" in peers[int(voter)] for voter in voter_set.voters)
    assert voter_set.eligible_leaders == {"0"}


def test_a_roster_without_a_dialable_admitted_peer_is_refused() -> None:
    roster = roster_with_traits("member nat", "volunteer", "volunteer")

    with pytest.raises(ProtocolError, match="no admitted peer can be dialled"):
        check_next_leader(Run(PUBLIC), roster.participants)
    with pytest.raises(ProtocolError, match="no admitted peer can be dialled"):
        VoterSet.after(Run(PUBLIC), roster)


def test_a_public_charter_needs_a_member_and_names_no_volunteer_as_a_voter() -> None:
    check_charter(PUBLIC)
    assert PUBLIC.needs == "0.11"
    with pytest.raises(CharterError, match="needs a member"):
        check_charter(change_charter(PUBLIC, members=()))
    with pytest.raises(CharterError, match="cannot name a volunteer"):
        check_charter(change_charter(PUBLIC, genesis={"members": (OPEN_MEMBER,)}))


def make_participants(trainers: list[str], *, has_coordinator: bool = True) -> list[Participant]:
    """Return a server, followed by trainers that are each "admitted", "idle", "checked", "unchecked" or "failed".

    An idle trainer is admitted, and brings an update without tokens.
    """
    standing_of = {"checked": Standing.CHECKED, "failed": Standing.FAILED}
    server = Participant(PEER_IDS[0], "m0", "eu", contributes=False, dialable=True, tokens=0, is_auxiliary=True)
    participants = []
    verdicts = {}
    for peer, kind in zip(PEER_IDS[1:], trainers, strict=False):
        member = "m0" if kind in ("admitted", "idle") else OPEN_MEMBER
        participants.append(Participant(peer, member, "eu", True, True, tokens=0 if kind == "idle" else 1000))
        if kind in standing_of:
            verdicts[verdict_key(peer)] = Verdict(1, standing_of[kind])
    if has_coordinator:
        server = replace(server, verdicts=pack_verdicts(verdicts))
    return [server, *participants]


def unchecked_share(trainers: list[str], charter: Charter = PUBLIC, *, has_coordinator: bool = True) -> float:
    """Return the share of the weight that the unchecked ones get among trainers with equal claims."""
    participants = make_participants(trainers, has_coordinator=has_coordinator)
    _, *weights = cap_unchecked_volunteers(charter, participants, (0, *[1000] * len(trainers)))
    return sum(weight for weight, kind in zip(weights, trainers, strict=True) if kind == "unchecked") / sum(weights)


@pytest.mark.parametrize(
    ("others", "share"),
    [
        ([], 1),
        (["admitted"], 3 / 4),
        (["admitted", "idle"], 3 / 4),
        (["admitted", "checked"], 1 / 2),
        (["checked"] * 3, 1 / 4),
        (["admitted"] * 10, 1 / 4),
    ],
)
def test_the_cap_falls_to_a_quarter_with_three_trusted_trainers(others: list[str], share: float) -> None:
    assert unchecked_share([*others, *["unchecked"] * 40]) == pytest.approx(share, rel=1e-3)


def test_nothing_is_capped_below_the_cap_or_where_nobody_can_be_checked() -> None:
    trainers = ["admitted"] * 3 + ["unchecked"] * 27

    assert unchecked_share(["checked"] * 9 + ["unchecked"]) == 0.1
    assert unchecked_share(trainers, has_coordinator=False) == 0.9
    assert unchecked_share(trainers, change_charter(PUBLIC, weights={"audited": False})) == 0.9
    assert unchecked_share(trainers, change_charter(PUBLIC, admission={"volunteers": "vote"})) == 0.9


def test_the_cap_on_each_member_has_priority() -> None:
    charter = change_charter(PUBLIC, weights={"cap_percent": 50})

    assert unchecked_share(["admitted"] * 3 + ["unchecked"] * 3, charter) == pytest.approx(0.5, rel=1e-3)


def test_with_bounded_claims_a_low_cap_on_members_gives_way_to_equal_shares_here_too() -> None:
    """Only one member and the volunteers are present, and two cannot each stay below 34 %."""
    charter = change_charter(PUBLIC, weights={"cap_percent": 34, "bounded_claims": True})

    assert unchecked_share(["admitted"] * 3 + ["unchecked"] * 3, charter) == pytest.approx(0.5, rel=1e-3)


def test_many_unchecked_volunteers_do_not_set_the_median_claim_that_limits_and_scales_updates() -> None:
    run = Run(change_charter(PUBLIC, weights={"bounded_claims": True}))
    server, *trainers = make_participants(["checked"] * 3 + ["unchecked"] * 40)
    honest = trainers[:3]
    boasting = [replace(trainer, tokens=10**12) for trainer in trainers[3:]]

    assert reference_tokens_of(run, [server, *honest, *boasting]) == honest[0].tokens


def test_many_unchecked_volunteers_do_not_set_the_median_length_that_the_guards_allow() -> None:
    participants = tuple(make_participants(["checked"] * 3 + ["unchecked"] * 40))
    roster = Roster(1, wire.Ballot(1, PEER_IDS[0]), participants, weights=(0, *[1] * 43))

    votes = list(InputLimits(Run(PUBLIC), roster).median_votes.values())

    assert sum(votes[3:]) / sum(votes) == pytest.approx(1 / 4, rel=1e-3)


@settings(max_examples=60)
@given(
    trusted=st.lists(st.integers(1, MAX_WEIGHT), min_size=3, max_size=10),
    unchecked=st.lists(st.integers(1, MAX_WEIGHT), min_size=1, max_size=50),
)
def test_no_claims_lift_unchecked_volunteers_above_a_quarter(trusted: list[int], unchecked: list[int]) -> None:
    participants = make_participants(["checked"] * len(trusted) + ["unchecked"] * len(unchecked))

    servers_weight, *weights = cap_unchecked_volunteers(PUBLIC, participants, (0, *trusted, *unchecked))

    assert servers_weight == 0
    assert all(1 <= weight <= MAX_WEIGHT for weight in weights)
    assert Fraction(sum(weights[len(trusted) :]), sum(weights)) <= Fraction(1, 4)

"""Tests what follows when a run that tolerates no fault has committed a forgery, which a voter finds afterwards."""

from swarm import events
from tests.simulated.faulty.forgeries import check_slowly, forge_subtly, sample_nothing
from tests.simulated.faulty.scenario import MIN_ROUNDS, THREE_MEMBERS, Layout, running_scenario
from tests.simulated.swarm_helpers import in_virtual_time, swarm_events, voting_peers


@in_virtual_time
async def test_three_members_halt_with_evidence_once_a_members_forgery_is_committed() -> None:
    async with running_scenario(THREE_MEMBERS, leads=True) as scenario:
        unlucky, slow = scenario.honest
        forged = forge_subtly(scenario)
        sample_nothing(scenario, [unlucky])
        check_slowly(scenario, slow)
        outcome = await scenario.observe(limit_s=25)

    outcome.assert_convicted()
    assert not outcome.false_accusations
    assert [record.roster.digest for record in scenario.records(unlucky)] == list(forged)
    assert not scenario.records(slow), "it has checked the record before adopting it"
    for number in scenario.honest:
        (halt,) = scenario.sim.peers[number].events_of(events.RunHalted)
        assert halt.round == scenario.first_round
        assert scenario.faulty_id[-8:] in halt.reason
        assert halt.evidence in scenario.sim.peers[number].store.evidence_names()
        assert outcome.proofs[number] == ["forged_mean"]


@in_virtual_time
async def test_a_volunteers_committed_forgery_is_proved_and_halts_nothing() -> None:
    """Any stranger could otherwise stop a public run."""
    layout = Layout("open", open_peers=4, admitted=frozenset({2, 3}), honest_rounds=3)
    async with running_scenario(layout) as scenario:
        voters = voting_peers(scenario.sim, 0)
        assert voters == {0, 2, 3}
        slow = max(voters - {scenario.first_leader()})
        forged = forge_subtly(scenario)
        sample_nothing(scenario, voters - {slow})
        check_slowly(scenario, slow)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    outcome.assert_convicted()
    assert [record.roster.digest in forged for record in scenario.records()] == [True, False, False]
    assert not swarm_events(scenario.sim, events.RunHalted)

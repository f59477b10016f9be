"""Builds rosters for runs with a committee."""

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Ballot


def roster_with_traits(*peers: str) -> Roster:
    """Build a roster of peers "0", "1" and so on. Each argument lists one peer's traits, such as "member nat".

    A plain "volunteer" is dialable, works full time and uploads at 20 Mbit/s. These traits change that:

        member      has the passport of the run's member
        auxiliary   is a fast server that does not train
        nat         cannot be dialled
        slow        uploads at 1 Mbit/s
        hours       works only at certain hours
        leaves      has announced that it is leaving
    """
    participants = tuple(_make_participant(index, traits.split()) for index, traits in enumerate(peers))
    return Roster(1, Ballot(attempt=1, leader=PeerId("0")), participants, weights=(1,) * len(participants))


def _make_participant(index: int, traits: list[str]) -> Participant:
    up_bps = 20 * 10**6
    if "auxiliary" in traits:
        up_bps = 10**9
    elif "slow" in traits:
        up_bps = 10**6
    return Participant(
        peer=PeerId(str(index)),
        member="founder" if "member" in traits else "open",
        region="",
        contributes="auxiliary" not in traits,
        dialable="nat" not in traits,
        tokens=1,
        up_bps=up_bps,
        down_bps=10**9,
        is_auxiliary="auxiliary" in traits,
        is_part_time="hours" in traits,
        leaves="leaves" in traits,
    )

"""Builds rosters for runs with a committee."""

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Ballot


def roster_with_traits(*kinds: str) -> Roster:
    """Build a roster of peers "0", "1" and so on. Each of `kinds` lists one peer's traits, such as "member nat"."""
    participants = tuple(
        Participant(
            peer=PeerId(str(number)),
            member="founder" if "member" in kind else "open",
            region="",
            contributes="auxiliary" not in kind,
            dialable="nat" not in kind,
            tokens=1,
            up_bps=10**9 if "auxiliary" in kind else 10**6 if "slow" in kind else 20 * 10**6,
            down_bps=10**9,
            is_auxiliary="auxiliary" in kind,
            is_part_time="hours" in kind,
            leaves="leaves" in kind,
        )
        for number, kind in enumerate(kinds)
    )
    return Roster(1, Ballot(1, PeerId("0")), participants, (1,) * len(participants))

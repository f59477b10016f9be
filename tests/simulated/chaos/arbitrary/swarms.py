"""Draws the members of a run that tolerates faults, and builds the charter that `tapestry found` writes for them."""

import random
from dataclasses import dataclass, replace
from functools import lru_cache

from peers.founding.options import RunOptions
from swarm.charter.manifest import Charter
from swarm.charter.rules import SECURE_MEMBERS
from tests.charters import members_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.chaos.faults import WITNESS
from tests.simulated.swarm_helpers import id_of

ROUND_S = 2.0
FLOOR_S = 1.0
CEILING_S = 3.0
"""A twentieth of the usual ceiling on deadlines, because peers poll, so that every virtual second costs real time."""


@dataclass(frozen=True)
class Swarm:
    """The members and peers of one seed's run. Peer n belongs to member n modulo the number of members."""

    countries: tuple[str, ...]
    """The country of each member. Every country is a region."""
    faulty_members: tuple[int, ...]
    has_witness: bool
    is_secure: bool
    is_timed: bool
    second_peer: int | None = None
    """A peer that the charter does not name, and that shares its member's vote once it has joined."""
    undialable: tuple[int, ...] = ()
    has_two_groups: bool = False
    """Whether secure sums have smaller groups than `found` chooses, which would take 17 members for two."""

    @classmethod
    def draw(cls, rng: random.Random) -> "Swarm":
        count = rng.choices((3, 4, 5, 6, 7), weights=(4, 11, 1, 2.5, 1.5))[0]
        is_secure = count > 3 and rng.random() < 0.2
        has_two_regions = rng.random() < (0.3 if is_secure else 0.75) and (is_secure or count == 6)
        # Secure sums leave out only one member at a time, so two could stop them.
        faults = 2 if count == 7 and not is_secure and rng.random() < 0.7 else 1
        swarm = cls(
            countries=tuple("JP" if has_two_regions and member % 2 else "DE" for member in range(count)),
            faulty_members=tuple(sorted(rng.sample(range(count), faults))),
            has_witness=count == 3,
            is_secure=is_secure,
            is_timed=rng.random() < (0.2 if is_secure else 0.6),
        )
        if count <= 4 and rng.random() < 0.25:
            swarm = replace(swarm, second_peer=count + rng.randrange(count))
        if rng.random() < 0.3:
            swarm = replace(swarm, undialable=swarm._draw_undialable(rng))
        if is_secure and count >= 2 * SECURE_MEMBERS and rng.random() < 0.6:
            swarm = replace(swarm, has_two_groups=True)
        return swarm

    def _draw_undialable(self, rng: random.Random) -> tuple[int, ...]:
        """Draw peers behind NAT, so few that every quorum and every region keeps an honest peer that can be dialled.

        The in-memory network has no relays, so nobody could fetch results that only undialable peers hold.
        """
        faults = len(self.faulty_members)
        votes = len(self.countries) + self.has_witness
        quorum = (votes + faults) // 2 + 1
        limit = min(quorum - faults - self.has_witness - 1, 1 if len(set(self.countries)) > 1 else 2)

        chosen = rng.sample(self.peers, min(limit, rng.randint(1, 2)))
        has_dialable = [
            any(self.country_of(number) == country and number not in chosen for number in self.honest)
            for country in set(self.countries)
        ]
        return tuple(sorted(chosen)) if all(has_dialable) else ()

    @property
    def peers(self) -> list[int]:
        """All peers that hold the model, which a witness does not."""
        numbers = list(range(len(self.countries)))
        return numbers if self.second_peer is None else [*numbers, self.second_peer]

    @property
    def faulty(self) -> list[int]:
        return [number for number in self.peers if number % len(self.countries) in self.faulty_members]

    @property
    def honest(self) -> list[int]:
        return [number for number in self.peers if number not in self.faulty]

    def country_of(self, number: int) -> str:
        return self.countries[number % len(self.countries)]

    @property
    def features(self) -> list[str]:
        """Describe this swarm in a few phrases, which the summary counts."""
        optional = {
            "a witness": self.has_witness,
            "two faulty members": len(self.faulty_members) > 1,
            "a member with two peers": self.second_peer is not None,
            "undialable peers": bool(self.undialable),
            "two masking groups": self.has_two_groups,
            "two regions": len(set(self.countries)) > 1,
        }
        return [
            f"{len(self.countries)} members",
            "secure sums" if self.is_secure else "plain sums",
            "timed rounds" if self.is_timed else "rounds by steps",
            *(feature for feature, is_present in optional.items() if is_present),
        ]

    def make_charter(self, seed: int) -> Charter:
        """Return this swarm's charter. The seed changes only the run's id, and with it the order of the leaders."""
        faults = len(self.faulty_members)
        charter = _founded_charter(self.countries, faults, self.has_witness, self.is_secure, self.is_timed)
        if self.has_two_groups:
            charter = change_charter(charter, aggregation={"group_size": SECURE_MEMBERS + 1})
        return change_charter(charter, run={"description": f"seed {seed}"})


@lru_cache(64)
def _founded_charter(
    countries: tuple[str, ...], faults: int, has_witness: bool, is_secure: bool, is_timed: bool
) -> Charter:
    """Return the charter of `found --member ...`, with the simulation's keys, a short vector and short deadlines."""
    options = RunOptions(
        name="arbitrary",
        config_json="{}",
        warmup_steps=0,
        faults=faults,
        aggregation="secure_sum" if is_secure else "mean",
        round_seconds=ROUND_S if is_timed else None,
        rounds=None if is_timed or is_secure else 1000,
    )
    country_by_name = {f"m{member}": country for member, country in enumerate(countries)}
    charter = members_charter(options, country_by_name, witnesses=[id_of(WITNESS)] if has_witness else [])
    return shrink_charter(change_charter(charter, deadlines={"floor_s": FLOOR_S, "ceiling_s": CEILING_S}))

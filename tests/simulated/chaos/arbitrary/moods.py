"""Draws the rules by which the faulty peers behave for a while, which are called a *mood*.

A peer that spoiled every frame would merely look dead. So a mood picks a few kinds of frame, treats each of them in one
way, and leaves the rest almost alone, which lets its faults reach every phase of a round. This is swarm testing (Groce
et al. 2012). A mood has no list of frames, and so covers new ones by itself.
"""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from swarm.identity.peer_id import PeerId
from swarm.net import wire


class Action(StrEnum):
    """What happens to a frame."""

    DROP = "dropped"
    DELAY = "delayed"
    DUPLICATE = "duplicated"
    REPLAY = "replaced by an old one"
    ALTER = "altered"
    CUT = "cut off with its stream"
    STALL = "withheld on an open stream"


class Lie(StrEnum):
    """Misbehaviour that takes more than one frame."""

    TWINS = "a second node runs under the same key"
    SIGN_EVERYTHING = "endorses and votes for every proposal"
    IGNORE_LOCKS = "leads without regard to earlier votes"
    WITHHOLD_CERTIFICATES = "keeps records to itself"
    FORGE_MEANS = "forges means"
    ALTER_JOINS = "acts on altered joins"
    ALTER_ROSTERS = "acts on altered rosters"
    ALTER_VALUES = "acts on altered values"
    PESTER = "sends unasked requests"


class SumLie(StrEnum):
    """Misbehaviour in secure sums."""

    WRONG_MASKS = "sends wrong masks"
    BAD_KEYS = "announces bad mask keys"
    FALSE_WISHES = "asks to leave out honest members"
    WITHHOLD = "withholds statements of sums"
    EQUIVOCATE = "falsifies statements of sums"


_ACTION_WEIGHTS = dict.fromkeys(Action, 1) | {Action.ALTER: 6, Action.DROP: 2}
_CHANCE_OF_COMMON_LIES = {Lie.SIGN_EVERYTHING: 0.4, Lie.IGNORE_LOCKS: 0.8, Lie.PESTER: 0.5}
"""These lies do not keep a faulty peer from taking part, so they go well with all others."""
_STATEMENTS_OF_SUMS = (wire.PartsReport, wire.PeersMissing, wire.AllKeptIs, wire.SelfMaskIs)


@dataclass(frozen=True)
class Rule:
    """The treatment of one kind of frame."""

    action: Action
    chance: float
    victims: frozenset[PeerId]
    seed: float | None
    """Makes every such frame suffer the same alteration or delay. With None, each suffers another."""


class Mood:
    """One set of rules. With `has_secure_sums`, it includes at least one lie in those sums."""

    def __init__(self, rng: random.Random, honest: Sequence[PeerId], *, has_secure_sums: bool) -> None:
        self._random = rng
        self._honest = honest
        usual_chance = rng.choice((0.1, 0.2, 0.4))
        self.lies = [lie for lie in Lie if rng.random() < _CHANCE_OF_COMMON_LIES.get(lie, usual_chance)]
        self.mean_factor = rng.choice((-1.0, -1.0, 0.5, 1.5, 1.02, 0.0, 1e6, math.nan))
        self.lie_seed = self._draw_seed()
        self._targeted_share = rng.choice((0.0, 0.05, 0.1, 0.2, 0.4))
        self._noise = rng.choice((0.0, 0.0, 0.01, 0.05))
        """The chance that any other frame suffers too."""
        self._rules: dict[tuple[str, ...], Rule | None] = {}

        self.sum_lies: list[SumLie] = []
        self.sum_victims: frozenset[PeerId] = frozenset()
        """The peers from which statements of sums are withheld, or which get false ones."""
        self.spoilt_statements: tuple[type[wire.Frame], ...] = ()
        self.max_mask_error = 0
        if has_secure_sums:
            self._draw_sum_lies()

    def _draw_sum_lies(self) -> None:
        rng = self._random
        self.sum_lies = rng.sample(list(SumLie), rng.randint(1, 2))
        self.sum_victims = self._draw_victims()
        self.spoilt_statements = tuple(rng.sample(_STATEMENTS_OF_SUMS, rng.randint(1, 2)))
        self.max_mask_error = rng.choice((4, 40, 255))

    def __str__(self) -> str:
        lies = "; ".join([*self.lies, *self.sum_lies])
        return f"targets {self._targeted_share:.0%} of the kinds, noise {self._noise:.0%}; {lies}"

    def rule_for(self, subject: tuple[str, ...], peer: PeerId | None) -> Rule | None:
        """Return the rule that strikes one frame, or None if it passes.

        Args:
            subject: Identifies the kind of frame.
            peer: The other end of the stream, or None if everybody can read the frame.
        """
        rng = self._random
        if subject not in self._rules:
            is_targeted = "Hello" not in subject and rng.random() < self._targeted_share
            self._rules[subject] = self._draw_rule() if is_targeted else None

        rule = self._rules[subject]
        if rule is not None and (peer is None or peer in rule.victims) and rng.random() < rule.chance:
            return rule
        return self._draw_rule() if rng.random() < self._noise else None

    def _draw_rule(self) -> Rule:
        rng = self._random
        action = rng.choices(list(_ACTION_WEIGHTS), list(_ACTION_WEIGHTS.values()))[0]
        victims = self._draw_victims()
        return Rule(action, rng.choice((0.2, 0.5, 1.0, 1.0)), victims, self._draw_seed())

    def _draw_victims(self) -> frozenset[PeerId]:
        rng = self._random
        count = rng.choice((len(self._honest), rng.randint(1, len(self._honest))))
        return frozenset(rng.sample(self._honest, count))

    def _draw_seed(self) -> float | None:
        return self._random.choice((None, self._random.random()))

    def generator(self, seed: float | None) -> random.Random:
        """Return the generator for one alteration: a new one with this seed, or else the mood's own."""
        return self._random if seed is None else random.Random(seed)

"""Makes up runs of any size, without signatures, for the tests of a run's public page.

The page reads the chain of rounds (`Records`), adds it up (`Sums`), and turns the sums into the `Figures` that it
shows. A peer's *credit* is the tokens that it has trained on.
"""

import hashlib
import math
import random
from collections.abc import Iterator, Sequence
from typing import cast

from msgspec.structs import replace

from peers.running.credit.records import Records, Round, Share
from peers.running.credit.sums import Credit, Point, Rollback, Sums
from peers.tools.page.figures import Figures, State, figures_of
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.charter.countries import all_codes
from swarm.charter.manifest import RateDecay, RunTable, Weights
from swarm.charter.restart import Restart
from swarm.identity.peer_id import PeerId, peer_id_of
from swarm.net import wire
from swarm.net.invite import Invite, encode
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.simulation import CREATED_S

DAY_S = 86_400
HOSTILE_NAMES = (
    "<script>document.title='x'</script>",
    '"><img src=x onerror=alert(1)>',
    "</table></section><h1>won</h1>",
    "<style>*{display:none}</style>",
    "<link rel=stylesheet href=x.css>",
    "<!-- &amp; {name} %s \\u0000 ]]>",
    "W" * 40,
    "\ufdfd" * 40,
    "z" + "\u0301\u0316" * 3,
    "מחשב 7 (בית)",
    "حاسوب المنزل",
)
"""Names that a peer may choose, and that could break the page's markup or layout."""
FAILING_PEER = 6
"""The number of the peer that fails its spot checks in a damaged run."""
UNCHECKED_PEER = 3
"""The number of the peer whose updates no other peer has checked yet."""
_TOKENS_PER_ROUND = 2_000_000
_LOST_ROUNDS = 600


def peer_id(number: int) -> PeerId:
    """Return a made-up id, which is the same for the same number."""
    return peer_id_of(hashlib.sha256(str(number).encode()).digest())


class FakeRecords:
    """Stands in for `Records`: a chain that a test can extend and roll back, which counts its reads."""

    def __init__(self) -> None:
        self.rounds: list[Round] = []
        self.rounds_read = 0
        self._rolled_back: list[Round] = []
        self._restart: Restart | None = None

    def as_records(self) -> Records:
        return cast(Records, self)

    def add_round(self, shares: Sequence[Share], loss: float | None = 3.0) -> None:
        """Append a round. `loss` is the held-out loss of the round before it, as in a real record."""
        number = len(self.rounds) + 1
        follows_restart = self._restart is not None and self._restart.round == number - 1
        new_round = Round(
            number=number,
            digest=f"{number}/{self._term}".encode(),
            tokens=sum(share.tokens for share in shares),
            held_out=None if loss is None else (number - 1, loss),
            shares=tuple(shares),
            restart=self._restart if follows_restart else None,
        )
        self.rounds.append(new_round)

    def roll_back(self, to_round: int) -> None:
        """Restart the run from an earlier round, as its founders can."""
        self._rolled_back = self.rounds[to_round:]
        self.rounds = self.rounds[:to_round]
        record = self._digest(to_round).hex()
        self._restart = Restart(
            run_id="", term=self._term + 1, round=to_round, record=record, peers=(), undoes=len(self._rolled_back)
        )

    def forget_rolled_back_rounds(self) -> None:
        self._rolled_back = []

    @property
    def _term(self) -> int:
        """The number of restarts so far."""
        return self._restart.term if self._restart else 0

    def _digest(self, number: int) -> bytes:
        return self.rounds[number - 1].digest if number else b""

    # The remaining methods are those of `Records`.

    def has(self, number: int, digest: bytes) -> bool:
        return number <= len(self.rounds) and self._digest(number) == digest

    def after(self, number: int, digest: bytes) -> Iterator[Round]:
        for index in range(number, len(self.rounds)):
            self.rounds_read += 1
            yield self.rounds[index]

    def rolled_back_after(self, number: int, digest: bytes) -> Iterator[Round]:
        if self._rolled_back and self._rolled_back[0].number == number + 1:
            yield from self._rolled_back

    def restart(self) -> Restart | None:
        return self._restart


def make_figures(
    peers: int,
    rounds: int,
    *,
    names: Sequence[str] = (),
    run_name: str = "spring",
    state: State = "training",
    is_damaged: bool = False,
) -> Figures:
    """Return the figures of a run on day 38 of 90, which plans 120 billion tokens and scores every fourth round.

    Args:
        names: The names of the first peers. Peers with lower numbers have more credit.
        is_damaged: Whether the run was rolled back halfway, its loss has jumped in the last hundredth of its rounds,
            and `FAILING_PEER` fails its spot checks.
    """
    rng = random.Random(0)
    charter = replace(
        with_timed_rounds(legacy_charter(1, elements=3000), 300.0),
        run=RunTable(name=run_name, created=CREATED_S, expires=CREATED_S + 90 * DAY_S),
        lr_decay=RateDecay(tokens=120 * 10**9),
        weights=Weights(audited=True),
    )
    run = Run(charter)

    sums = Sums(run.id)
    sums.now.round = rounds
    sums.now.trained_round = rounds
    sums.now.tokens = rounds * _TOKENS_PER_ROUND
    sums.now.digest = hashlib.sha256(b"record").digest() if rounds else b""
    sums.points.extend(_make_loss_curve(rounds, rng, ends_with_jump=is_damaged))
    if is_damaged:
        sums.rollbacks.append(_make_rollback(last_kept=sums.points[len(sums.points) // 2]))

    # Credit falls off like 1/3, 1/4, 1/5, and a few countries have most of the peers.
    sum_of_fractions = sum(1 / (number + 3) for number in range(peers))
    countries = ("US", "DE", "IN", "BR", "JP", "GB", "ZZ", *all_codes())
    announced_names: dict[PeerId, wire.Name] = {}
    for number in range(peers):
        tokens = int(sums.now.tokens / (number + 3) / sum_of_fractions)
        sums.now.credit[peer_id(number)] = _make_credit(number, tokens, rounds, is_damaged=is_damaged)
        country = countries[int(rng.paretovariate(0.5) - 1) % len(countries)]
        announced_names[peer_id(number)] = wire.Name(run.id, _choose_name(number, names), country, 0)

    invite = encode(Invite(run.id, (f"/ip4/203.0.113.7/tcp/31337/p2p/{peer_id(0)}",)))
    figures = figures_of(sums, run.rules, announced_names, state=state, invite=invite, now_s=CREATED_S + 37.5 * DAY_S)
    return replace(figures, remaining_s=52 * DAY_S)


def _make_loss_curve(rounds: int, rng: random.Random, *, ends_with_jump: bool) -> Iterator[Point]:
    for number in range(0, rounds, 4):
        loss = 2.6 + 8.2 / math.sqrt(1 + number / 40) + rng.gauss(0, 0.004)
        if ends_with_jump and number > 0.99 * rounds:
            loss += 2
        yield Point(number, number * _TOKENS_PER_ROUND, loss)


def _make_rollback(last_kept: Point) -> Rollback:
    """Return a rollback of rounds in which the loss rose by 3."""
    lost_points = tuple(
        Point(
            last_kept.round + offset,
            last_kept.tokens + offset * _TOKENS_PER_ROUND,
            last_kept.loss + min(offset, 90) / 30,
        )
        for offset in range(_LOST_ROUNDS)
    )
    return Rollback(
        round=last_kept.round,
        digest=b"",
        term=1,
        tokens=last_kept.tokens,
        lost_rounds=_LOST_ROUNDS,
        lost_tokens=_LOST_ROUNDS * _TOKENS_PER_ROUND,
        lost_points=lost_points,
    )


def _make_credit(number: int, tokens: int, run_rounds: int, *, is_damaged: bool) -> Credit:
    standing = Standing.CHECKED
    checked_tokens = tokens * 95 // 100
    if number == UNCHECKED_PEER:
        standing = Standing.UNCHECKED
        checked_tokens = 0
    elif number == FAILING_PEER and is_damaged:
        standing = Standing.FAILED

    has_missed_last_round = number % 3 == 2
    return Credit(
        tokens=tokens,
        rounds=max(1, run_rounds * 9 // (number + 9)),
        last_round=run_rounds - 1 if has_missed_last_round else run_rounds,
        member="open",
        country="",
        checked_tokens=checked_tokens,
        standing=standing,
    )


def _choose_name(number: int, names: Sequence[str]) -> str:
    if number < len(names):
        return names[number]
    is_unnamed = number % 5 == 4
    return "" if is_unnamed else f"pc-{number}"

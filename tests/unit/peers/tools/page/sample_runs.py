"""Made-up chains of any size, without signatures, and the figures that the page makes of them."""

import hashlib
import math
import random
from collections.abc import Iterator, Sequence
from typing import cast

from msgspec.structs import replace

from peers.tools.page.figures import Figures, State, figures_of
from peers.tools.page.records import Records, Round, Share
from peers.tools.page.sums import Credit, Point, Rollback, Sums
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.charter.countries import all_codes
from swarm.charter.manifest import RateDecay, RunTable, Weights
from swarm.charter.restart import Restart
from swarm.identity.peer_id import PeerId, peer_id_of
from swarm.net import wire
from swarm.net.invite import Invite, encode
from tests.simulation import CREATED_S, make_charter, with_timed_rounds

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
"""Names that pass `swarm.text.display_names.find_name_problem`."""


def peer_id(number: int) -> PeerId:
    return peer_id_of(hashlib.sha256(str(number).encode()).digest())


class FakeRecords:
    """Stands in for `Records`, and counts the rounds that are read."""

    def __init__(self) -> None:
        self.rounds: list[Round] = []
        self.read = 0
        self._aside: list[Round] = []
        self._restart: Restart | None = None

    @property
    def records(self) -> Records:
        return cast(Records, self)

    def grow(self, shares: Sequence[Share], loss: float | None = 3.0) -> None:
        number = len(self.rounds) + 1
        term = self._restart.term if self._restart else 0
        restart = self._restart if self._restart and self._restart.round == number - 1 else None
        tokens = sum(share.tokens for share in shares)
        held_out = None if loss is None else (number - 1, loss)
        self.rounds.append(Round(number, f"{number}/{term}".encode(), tokens, held_out, tuple(shares), restart))

    def roll_back(self, number: int) -> None:
        term = self._restart.term + 1 if self._restart else 1
        record = self._digest(number).hex()
        self._restart = Restart(
            run_id="", term=term, round=number, record=record, peers=(), undoes=len(self.rounds) - number
        )
        self.rounds, self._aside = self.rounds[:number], self.rounds[number:]

    def forget_aside(self) -> None:
        self._aside = []

    def has(self, number: int, digest: bytes) -> bool:
        return number <= len(self.rounds) and self._digest(number) == digest

    def after(self, number: int, digest: bytes) -> Iterator[Round]:
        for place in range(number, len(self.rounds)):
            self.read += 1
            yield self.rounds[place]

    def rolled_back_after(self, number: int, digest: bytes) -> Iterator[Round]:
        return iter(self._aside if self._aside and self._aside[0].number == number + 1 else ())

    def restart(self) -> Restart | None:
        return self._restart

    def _digest(self, number: int) -> bytes:
        return self.rounds[number - 1].digest if number else b""


def make_figures(
    peers: int,
    rounds: int,
    *,
    names: Sequence[str] = (),
    run_name: str = "spring",
    state: State = "training",
    is_damaged: bool = False,
) -> Figures:
    """A run in its 38th day. If damaged, it was rolled back, its loss jumped again, and a peer fails spot checks."""
    draw = random.Random(0)
    codes = ("US", "DE", "IN", "BR", "JP", "GB", "ZZ", *all_codes())
    per_round = 2_000_000
    charter = replace(
        with_timed_rounds(make_charter(1, elements=3000), 300.0),
        run=RunTable(name=run_name, created=CREATED_S, expires=CREATED_S + 90 * DAY_S),
        lr_decay=RateDecay(tokens=120 * 10**9),
    )
    run = Run(replace(charter, weights=Weights(audited=True)))
    sums = Sums(run.id)
    sums.now.round = sums.now.trained_round = rounds
    sums.now.tokens, sums.now.digest = rounds * per_round, hashlib.sha256(b"record").digest() if rounds else b""
    for number in range(0, rounds, 4):
        loss = 2.6 + 8.2 / math.sqrt(1 + number / 40) + draw.gauss(0, 0.004)
        sums.points.append(Point(number, number * per_round, loss + 2 * (is_damaged and number > 0.99 * rounds)))
    if is_damaged:
        kept = sums.points[len(sums.points) // 2]
        lost = [Point(kept.round + n, kept.tokens + n * per_round, kept.loss + min(n, 90) / 30) for n in range(600)]
        sums.rollbacks.append(Rollback(kept.round, b"", 1, kept.tokens, 600, 600 * per_round, tuple(lost)))
    stated: dict[PeerId, wire.Name] = {}
    whole = sum(1 / (number + 3) for number in range(peers))
    for number in range(peers):
        peer = peer_id(number)
        name = names[number] if number < len(names) else f"pc-{number}" * (number % 5 != 4)
        tokens = int(sums.now.tokens / (number + 3) / whole)
        last = rounds - (number % 3 == 2)
        standing = {3: Standing.UNCHECKED, 6: Standing.FAILED if is_damaged else Standing.CHECKED}.get(
            number, Standing.CHECKED
        )
        audits = {"checked_tokens": tokens * 95 // 100 * bool(standing), "standing": standing}
        sums.now.credit[peer] = Credit(tokens, max(1, rounds * 9 // (number + 9)), last, "open", "", **audits)
        stated[peer] = wire.Name(run.id, name, codes[int(draw.paretovariate(0.5) - 1) % len(codes)], 0)
    invite = encode(Invite(run.id, (f"/ip4/203.0.113.7/tcp/31337/p2p/{peer_id(0)}",)))
    return figures_of(sums, run.rules, stated, state=state, invite=invite, now_s=CREATED_S + 37.5 * DAY_S)

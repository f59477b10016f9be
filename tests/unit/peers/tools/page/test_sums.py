"""The page's cached totals equal a fresh reading of the chain, and updating them reads only new rounds."""

import random
from collections import Counter
from pathlib import Path

from peers.tools.page.figures import thin_curve
from peers.tools.page.records import Share
from peers.tools.page.sums import Point, Sums
from tests.unit.peers.tools.page.sample_runs import FakeRecords, peer_id

PEERS = [peer_id(number) for number in range(6)]


def grow(chain: FakeRecords, rounds: int, draw: random.Random) -> None:
    for _ in range(rounds):
        shares = [Share(peer, draw.randrange(1, 999), "open", "") for peer in draw.sample(PEERS, draw.randrange(3))]
        chain.grow(shares, draw.choice((None, draw.random())))


def read(sums: Sums, chain: FakeRecords) -> int:
    """Extends the sums, and returns how many rounds that has read."""
    before = chain.read
    while not sums.extend(chain.records, 200):
        pass
    return chain.read - before


def test_sums_stay_right_through_rollbacks_and_restarts_of_the_page(tmp_path: Path) -> None:
    draw = random.Random(1)
    chain = FakeRecords()
    sums = Sums("run")
    for _ in range(40):
        grow(chain, draw.randrange(60), draw)
        if draw.random() < 0.7:  # otherwise the page never sees the rounds that are rolled back
            read(sums, chain)
        chain.roll_back(max(0, len(chain.rounds) - draw.randrange(50)))
        grow(chain, draw.choice((0, 3, 70)), draw)
        sums.save(tmp_path / "sums")
        read(sums := Sums.load(tmp_path / "sums", "run"), chain)

        tokens = Counter[str]()
        rounds = Counter[str]()
        points = list[Point]()
        total = 0
        for each in chain.rounds:
            points += [] if each.held_out is None else [Point(each.number - 1, total, each.held_out[1])]
            total += each.tokens
            tokens.update({share.peer: share.tokens for share in each.shares})
            rounds.update(share.peer for share in each.shares)
        assert {peer: credit[:2] for peer, credit in sums.now.credit.items()} == {
            p: (tokens[p], rounds[p]) for p in tokens
        }
        assert (sums.now.tokens, sums.points) == (total, points)
        assert all(chain.has(each.round, each.digest) for each in sums.rollbacks)


def test_a_long_chain_is_read_once_and_a_rollback_rereads_little() -> None:
    draw = random.Random(2)
    chain = FakeRecords()
    sums = Sums("run")
    grow(chain, 26_000, draw)
    assert (read(sums, chain), read(sums, chain)) == (26_000, 0)
    assert len(sums.copies) <= 12
    grow(chain, 1, draw)
    assert read(sums, chain) == 1
    chain.roll_back(26_001 - 288)
    assert read(sums, chain) <= 3 * 288
    assert [(each.round, each.lost_rounds) for each in sums.rollbacks] == [(25_713, 288)]
    grow(chain, 5, draw)
    assert read(sums, chain) == 5
    assert len(sums.rollbacks) == 1


def test_a_source_that_never_had_the_lost_rounds_counts_them_by_the_restart() -> None:
    chain = FakeRecords()
    sums = Sums("run")
    grow(chain, 20, random.Random(4))
    chain.roll_back(12)
    chain.forget_aside()
    grow(chain, 2, random.Random(5))
    read(sums, chain)
    assert [(each.round, each.lost_rounds, each.lost_tokens) for each in sums.rollbacks] == [(12, 8, None)]


def test_damaged_sums_and_those_of_another_run_are_made_anew(tmp_path: Path) -> None:
    chain = FakeRecords()
    sums = Sums("run")
    path = tmp_path / "sums"
    grow(chain, 20, random.Random(3))
    read(sums, chain)
    sums.save(path)
    assert Sums.load(path, "run") == sums
    assert Sums.load(path, "other") == Sums("other")
    path.write_bytes(path.read_bytes()[:-9])
    assert Sums.load(path, "run") == Sums("run")


def test_a_thinned_curve_keeps_its_ends_and_a_single_spike() -> None:
    points = [Point(number, number, 9.0 if number == 12_345 else 3.0) for number in range(26_000)]
    kept = [point.round for point in thin_curve(points, 400)]
    assert len(kept) <= 400
    assert {0, 12_345, 25_999} <= set(kept)
    assert kept == sorted(kept)

"""Tests `Sums`, the totals that a run's public page keeps so that it reads each round only once.

They hold the run's tokens, each peer's *credit* (its tokens and rounds), and the points of the loss curve. If the
founders *roll back* the run to an earlier round, the sums resume from one of the `copies` that they keep of themselves.
"""

import random
from collections import Counter
from pathlib import Path

from peers.running.credit.records import Share
from peers.running.credit.sums import Point, Sums
from peers.tools.page.figures import thin_curve
from tests.unit.peers.tools.page.sample_runs import FakeRecords, peer_id

PEERS = [peer_id(number) for number in range(6)]
RUN_ID = "run"


def add_random_rounds(chain: FakeRecords, count: int, rng: random.Random) -> None:
    """Add rounds with up to two contributors each. About half of them have a held-out loss."""
    for _ in range(count):
        contributors = rng.sample(PEERS, rng.randrange(3))
        shares = [Share(peer, tokens=rng.randrange(1, 999), member="open", country="") for peer in contributors]
        chain.add_round(shares, loss=rng.choice((None, rng.random())))


def catch_up(sums: Sums, chain: FakeRecords) -> int:
    """Extend the sums to the end of the chain, and return how many rounds that has read."""
    read_before = chain.rounds_read
    is_at_end = False
    while not is_at_end:
        is_at_end = sums.extend(chain.as_records(), max_records=200)
    return chain.rounds_read - read_before


def assert_sums_equal_a_fresh_count(sums: Sums, chain: FakeRecords) -> None:
    total_tokens = 0
    tokens_by_peer = Counter[str]()
    rounds_by_peer = Counter[str]()
    points: list[Point] = []
    for chain_round in chain.rounds:
        if chain_round.held_out is not None:
            scored_round, loss = chain_round.held_out
            points.append(Point(scored_round, total_tokens, loss))
        total_tokens += chain_round.tokens
        for share in chain_round.shares:
            tokens_by_peer[share.peer] += share.tokens
            rounds_by_peer[share.peer] += 1

    assert sums.now.tokens == total_tokens
    assert sums.points == points
    assert {peer: credit.tokens for peer, credit in sums.now.credit.items()} == dict(tokens_by_peer)
    assert {peer: credit.rounds for peer, credit in sums.now.credit.items()} == dict(rounds_by_peer)
    assert all(chain.has(rollback.round, rollback.digest) for rollback in sums.rollbacks)


def test_sums_stay_right_through_rollbacks_and_restarts_of_the_page(tmp_path: Path) -> None:
    rng = random.Random(1)
    chain = FakeRecords()
    sums = Sums(RUN_ID)

    for _ in range(40):
        add_random_rounds(chain, rng.randrange(60), rng)
        if rng.random() < 0.7:  # Otherwise, the page never sees the rounds that are rolled back.
            catch_up(sums, chain)
        chain.roll_back(to_round=max(0, len(chain.rounds) - rng.randrange(50)))
        add_random_rounds(chain, rng.choice((0, 3, 70)), rng)

        sums.save(tmp_path / "sums")
        sums = Sums.load(tmp_path / "sums", RUN_ID)
        catch_up(sums, chain)

        assert_sums_equal_a_fresh_count(sums, chain)


def test_a_long_chain_is_read_once_and_a_rollback_rereads_little() -> None:
    rng = random.Random(2)
    chain = FakeRecords()
    sums = Sums(RUN_ID)

    add_random_rounds(chain, 26_000, rng)
    assert catch_up(sums, chain) == 26_000
    assert catch_up(sums, chain) == 0
    assert len(sums.copies) <= 12, "copies are kept at doubling distances"
    add_random_rounds(chain, 1, rng)
    assert catch_up(sums, chain) == 1

    lost_rounds = 288
    last_kept_round = len(chain.rounds) - lost_rounds
    chain.roll_back(to_round=last_kept_round)
    assert catch_up(sums, chain) <= 3 * lost_rounds
    (rollback,) = sums.rollbacks
    assert rollback.round == last_kept_round
    assert rollback.lost_rounds == lost_rounds

    # The first round after the rollback refers to it again, which must not count as a second one.
    add_random_rounds(chain, 5, rng)
    assert catch_up(sums, chain) == 5
    assert len(sums.rollbacks) == 1


def test_a_source_that_never_had_the_lost_rounds_counts_them_by_the_restart() -> None:
    chain = FakeRecords()
    add_random_rounds(chain, 20, random.Random(4))
    chain.roll_back(to_round=12)
    chain.forget_rolled_back_rounds()
    add_random_rounds(chain, 2, random.Random(5))
    sums = Sums(RUN_ID)

    catch_up(sums, chain)

    (rollback,) = sums.rollbacks
    assert rollback.round == 12
    assert rollback.lost_rounds == 20 - 12
    assert rollback.lost_tokens is None


def test_damaged_sums_and_those_of_another_run_are_made_anew(tmp_path: Path) -> None:
    chain = FakeRecords()
    add_random_rounds(chain, 20, random.Random(3))
    sums = Sums(RUN_ID)
    catch_up(sums, chain)
    path = tmp_path / "sums"

    sums.save(path)
    assert Sums.load(path, RUN_ID) == sums
    assert Sums.load(path, "other run") == Sums("other run")

    path.write_bytes(path.read_bytes()[:-9])
    assert Sums.load(path, RUN_ID) == Sums(RUN_ID)


def test_a_thinned_curve_keeps_its_ends_and_a_single_spike() -> None:
    points = [Point(round=number, tokens=number, loss=3.0) for number in range(26_000)]
    spike_round = 12_345
    points[spike_round] = points[spike_round]._replace(loss=9.0)
    max_points = 400

    kept_rounds = [point.round for point in thin_curve(points, max_points)]

    assert len(kept_rounds) <= max_points
    assert {points[0].round, spike_round, points[-1].round} <= set(kept_rounds)
    assert kept_rounds == sorted(kept_rounds)

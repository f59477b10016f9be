"""The statistics of spot checks, and the parsers of verdicts and of the trainer's files.

In a *spot check*, one peer tests whether others really trained on the sequences that they *claim*. It compares the
cosines between an update and the gradients of claimed sequences with those of control sequences, which gives a *t
statistic*: above 3 for honest training, and about standard normal otherwise. A *finding* is a peer's t, with the t that
the other peers' results lead one to expect. Several findings decide the peer's *standing*, which a *verdict* records.
Checkers at one address form a *household*.
"""

import math
from pathlib import Path
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.chain.verdicts import Standing, Verdict, newest_verdicts, pack_verdicts
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import SpotCheckFiles
from swarm.node.spot_checks.verdicts import (
    KEPT_FINDINGS,
    PASSING_T,
    Finding,
    decide_standing,
    make_findings,
    t_statistics,
)

CHECKERS = "abcdefgh"
"""Each checker's peer id is one letter, so that a string of letters can name a household."""
ROWS_PER_PEER = 64
"""A peer's rows in the matrix of cosines are 32 claimed sequences and 32 controls. Each peer's update is a column."""
EQUAL_TOKENS = [1, 1, 1, 1]
PACKED_VERDICT_BYTES = 13
CLAIM = wire.Claim(read=(wire.Sequences(corpus="a", shard=0, token_bytes=2, starts=(5, 70_000)),), can_audit=True)


def finding_by(household: str, *, t: float, expected_t: float) -> Finding:
    return Finding(frozenset(household), t, expected_t)


def check_first_peer(household: str, statistics: list[float], tokens: list[int]) -> Finding:
    """Return the finding about the first peer in a spot check of several, given each one's t and tokens."""
    return make_findings(frozenset(household), statistics, tokens)[0]


def test_t_statistic_is_standard_normal_without_training_despite_shared_noise() -> None:
    peer_count = 4
    row_count = peer_count * ROWS_PER_PEER
    rng = np.random.default_rng(0)

    statistics = []
    for _ in range(500):
        own_noise = rng.normal(size=(row_count, peer_count))
        noise_shared_by_all_updates = rng.normal(loc=5, scale=3, size=(row_count, 1))
        statistics.append(t_statistics(own_noise + noise_shared_by_all_updates, rows=[ROWS_PER_PEER] * peer_count))

    assert abs(np.mean(statistics)) < 0.1
    assert 0.95 < np.std(statistics) < 1.1


@pytest.mark.parametrize("cosine", [0.0, 1.0, 1e-300])
def test_constant_cosines_give_a_t_statistic_near_zero(cosine: float) -> None:
    statistics = t_statistics(np.full((2 * ROWS_PER_PEER, 2), cosine), rows=[ROWS_PER_PEER] * 2)

    assert all(abs(t) < 0.1 for t in statistics)


def test_a_copy_fails_and_its_author_passes() -> None:
    # Both peers hand in the same update, which aligns only with the first peer's claimed sequences.
    cosines = np.random.default_rng(0).normal(size=2 * ROWS_PER_PEER)
    cosines[ROWS_PER_PEER // 2 : ROWS_PER_PEER] += 2

    authors_t, copiers_t = t_statistics(np.column_stack([cosines, cosines]), rows=[ROWS_PER_PEER] * 2)

    assert authors_t > PASSING_T
    assert copiers_t < PASSING_T


STANDINGS_BY_CASE = {
    "one household passes it nine times": ([finding_by("a", t=9, expected_t=9)] * 9, None),
    "two households pass it": (
        [finding_by("a", t=9, expected_t=0), finding_by("b", t=4, expected_t=0)],
        Standing.CHECKED,
    ),
    "one household fails it nine times": ([finding_by("a", t=0, expected_t=99)] * 9, None),
    "overlapping households fail it": (
        [finding_by("ab", t=0, expected_t=99), finding_by("b", t=0, expected_t=99)],
        None,
    ),
    "two households fail it": (
        [finding_by("a", t=0, expected_t=9), finding_by("b", t=1, expected_t=9)],
        Standing.FAILED,
    ),
    "the checks are too weak for anybody": ([finding_by(checker, t=0, expected_t=0) for checker in CHECKERS], None),
    "one extreme failure": ([finding_by("a", t=-99, expected_t=99), finding_by("b", t=2.9, expected_t=7)], None),
    "one extreme pass": ([finding_by("a", t=99, expected_t=9), finding_by("b", t=0, expected_t=9)], None),
    "weak passes add up": ([finding_by(checker, t=2, expected_t=0) for checker in "abcd"], Standing.CHECKED),
}


@pytest.mark.parametrize(("findings", "standing"), STANDINGS_BY_CASE.values(), ids=STANDINGS_BY_CASE)
def test_no_single_household_decides_a_verdict(findings: list[Finding], standing: Standing | None) -> None:
    """None means that more findings are needed."""
    assert decide_standing(findings, current=Standing.UNCHECKED) is standing


@pytest.mark.parametrize("t_for_one_token", [1.0, 3.0, 6.0, 12.0])
@pytest.mark.parametrize("tokens", [[10, 1, 2, 5], [4, 4, 4, 4]], ids=["fastest peer", "equal peers"])
def test_honest_peer_never_fails_in_many_weak_or_strong_spot_checks(t_for_one_token: float, tokens: list[int]) -> None:
    """The more tokens an update has, the less each sequence shows in it, so a fast peer has the lowest t."""
    rng = Random(0)
    findings: list[Finding] = []

    for _ in range(2000):
        statistics = [rng.gauss(mu=t_for_one_token / math.sqrt(count)) for count in tokens]
        findings.append(check_first_peer(rng.choice(CHECKERS), statistics, tokens))
        standing = decide_standing(findings[-KEPT_FINDINGS:], current=Standing.CHECKED)

        assert standing is not Standing.FAILED
        if standing is not None:
            findings.clear()


def test_lucky_scores_of_others_in_weak_spot_checks_fail_nobody() -> None:
    second_peer_is_lucky = [0.5, 3.4, 1.0, 0.5]

    findings = [check_first_peer(checker, second_peer_is_lucky, EQUAL_TOKENS) for checker in CHECKERS]

    assert decide_standing(findings, current=Standing.CHECKED) is None


def count_checks_until(standing: Standing, *, own_t: float, others_t: float, rng: Random) -> int:
    """Return how many spot checks give a new peer this standing, if it and three others have these mean statistics."""
    findings: list[Finding] = []
    while decide_standing(findings[-KEPT_FINDINGS:], current=Standing.UNCHECKED) is not standing:
        statistics = [rng.gauss(mu=mean) for mean in (own_t, others_t, others_t, others_t)]
        findings.append(check_first_peer(rng.choice(CHECKERS), statistics, EQUAL_TOKENS))
    return len(findings)


@pytest.mark.parametrize(("honest_t", "max_checks_to_pass", "max_checks_to_fail"), [(4, 2, 5), (2, 5, 13)])
def test_median_number_of_spot_checks_for_a_verdict_is_bounded(
    honest_t: float, max_checks_to_pass: int, max_checks_to_fail: int
) -> None:
    rng = Random(0)

    for_honest = [count_checks_until(Standing.CHECKED, own_t=honest_t, others_t=honest_t, rng=rng) for _ in range(200)]
    for_cheats = [count_checks_until(Standing.FAILED, own_t=0, others_t=honest_t, rng=rng) for _ in range(200)]

    assert np.median(for_honest) <= max_checks_to_pass
    assert np.median(for_cheats) <= max_checks_to_fail


def test_newest_verdict_wins() -> None:
    peer_key = bytes(8)
    older = {peer_key: Verdict(serial=1, standing=Standing.CHECKED)}
    newer = {peer_key: Verdict(serial=2, standing=Standing.FAILED)}

    assert newest_verdicts([pack_verdicts(newer), None, pack_verdicts(older)]) == newer


@pytest.mark.parametrize(
    "packed",
    [
        pytest.param(bytes(PACKED_VERDICT_BYTES - 1), id="truncated"),
        pytest.param(b"\x07" * PACKED_VERDICT_BYTES, id="unknown standing"),
        pytest.param(bytes(PACKED_VERDICT_BYTES) * (wire.MAX_PEERS + 1), id="too many"),
    ],
)
def test_invalid_verdicts_are_refused(packed: bytes) -> None:
    with pytest.raises(ProtocolError, match="verdict"):
        newest_verdicts([packed])


@given(st.lists(st.binary(min_size=PACKED_VERDICT_BYTES - 1, max_size=PACKED_VERDICT_BYTES), max_size=3))
def test_arbitrary_bytes_parse_as_verdicts_or_raise_protocol_error(pieces: list[bytes]) -> None:
    try:
        verdicts = newest_verdicts([b"".join(pieces)])
    except ProtocolError:
        return

    assert newest_verdicts([pack_verdicts(verdicts)]) == verdicts


def test_claim_is_not_taken_for_that_of_a_later_round(tmp_path: Path) -> None:
    """Claims are kept in 16 files that are reused in turn, so rounds 1 and 17 share one."""
    files = SpotCheckFiles(tmp_path)

    files.keep_claim(1, CLAIM)

    assert files.claim(1) == CLAIM
    assert files.claim(17) == wire.Claim()


def test_truncated_claim_reads_as_empty(tmp_path: Path) -> None:
    files = SpotCheckFiles(tmp_path)
    files.keep_claim(1, CLAIM)
    (path,) = tmp_path.iterdir()
    content = path.read_bytes()

    for size in range(len(content)):
        path.write_bytes(content[:size])
        assert files.claim(1) == wire.Claim()

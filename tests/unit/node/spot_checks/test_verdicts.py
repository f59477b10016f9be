"""The statistics of spot checks, and the parsers of verdicts and of the trainer's files."""

import math
from contextlib import suppress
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
from swarm.node.spot_checks.verdicts import KEPT_FINDINGS, Finding, decide_standing, make_findings, t_statistics


def test_t_statistic_is_standard_normal_without_training_despite_shared_noise() -> None:
    random = np.random.default_rng(0)
    found = [t_statistics(random.normal(size=(256, 4)) + random.normal(5, 3, (256, 1)), [64] * 4) for _ in range(500)]
    assert abs(np.mean(found)) < 0.1
    assert 0.95 < np.std(found) < 1.1


@pytest.mark.parametrize("value", [0.0, 1.0, 1e-300])
def test_constant_cosines_give_a_t_statistic_near_zero(value: float) -> None:
    assert max(map(abs, t_statistics(np.full((128, 2), value), [64, 64]))) < 0.1


@pytest.mark.parametrize(
    ("found", "standing"),
    [
        ([("a", 9, 9)] * 9, None),
        ([("a", 9, 0), ("b", 4, 0)], Standing.CHECKED),
        ([("a", 0, 99)] * 9, None),
        ([("ab", 0, 99), ("b", 0, 99)], None),
        ([("a", 0, 9), ("b", 1, 9)], Standing.FAILED),
        ([(name, 0, 0) for name in "abcdefgh"], None),
        ([("a", -99, 99), ("b", 2.9, 7)], None),
        ([("a", 99, 9), ("b", 0, 9)], None),
        ([(name, 2, 0) for name in "abcd"], Standing.CHECKED),
    ],
)
def test_no_single_group_of_checkers_decides_a_verdict(
    found: list[tuple[str, float, float]], standing: Standing | None
) -> None:
    assert decide_standing([Finding(frozenset(peers), *each) for peers, *each in found], Standing.UNCHECKED) is standing


@pytest.mark.parametrize("slowest_t", [1.0, 3.0, 6.0, 12.0])
@pytest.mark.parametrize("tokens", [[10, 1, 2, 5], [4] * 4])
def test_honest_peer_never_fails_in_many_weak_or_strong_spot_checks(slowest_t: float, tokens: list[int]) -> None:
    random = Random(0)
    found = list[Finding]()
    for _ in range(2000):
        statistics = [random.gauss(slowest_t / math.sqrt(each)) for each in tokens]
        found = [*found, make_findings(frozenset(random.choice("abcdefgh")), statistics, tokens)[0]][-KEPT_FINDINGS:]
        standing = decide_standing(found, Standing.CHECKED)
        assert standing is not Standing.FAILED
        found = [] if standing else found


def test_lucky_scores_of_others_in_weak_spot_checks_fail_nobody() -> None:
    found = [make_findings(frozenset(name), [0.5, 3.4, 1.0, 0.5], [1] * 4)[0] for name in "abcdefgh"]
    assert decide_standing(found, Standing.CHECKED) is None


@pytest.mark.parametrize(("t", "to_pass", "to_fail"), [(4, 2, 5), (2, 5, 13)])
def test_median_number_of_spot_checks_for_a_verdict_is_bounded(t: float, to_pass: int, to_fail: int) -> None:
    random = Random(0)

    def audits(own_t: float, wanted: Standing) -> int:
        found = list[Finding]()
        while decide_standing(found[-KEPT_FINDINGS:], Standing.UNCHECKED) is not wanted:
            statistics = [random.gauss(each) for each in (own_t, t, t, t)]
            found.append(make_findings(frozenset(random.choice("abcdefgh")), statistics, [1] * 4)[0])
        return len(found)

    assert np.median([audits(t, Standing.CHECKED) for _ in range(200)]) <= to_pass
    assert np.median([audits(0, Standing.FAILED) for _ in range(200)]) <= to_fail


def test_a_copy_fails_and_its_author_passes() -> None:
    cosines_S = np.random.default_rng(0).normal(size=128) + 2 * (np.arange(128) // 32 == 1)
    author, copier = t_statistics(np.column_stack([cosines_S] * 2), [64, 64])
    assert copier < 3 < author


def test_newest_verdict_wins() -> None:
    old, new = ({bytes(8): each} for each in (Verdict(1, Standing.CHECKED), Verdict(2, Standing.FAILED)))
    assert newest_verdicts([pack_verdicts(new), None, pack_verdicts(old)]) == new
    for wrong in (bytes(12), b"\x07" * 13, bytes(13) * (wire.MAX_PEERS + 1)):
        with pytest.raises(ProtocolError, match="verdict"):
            newest_verdicts([wrong])


@given(st.lists(st.binary(min_size=12, max_size=13), max_size=3).map(b"".join))
def test_arbitrary_bytes_parse_as_verdicts_or_raise_protocol_error(data: bytes) -> None:
    with suppress(ProtocolError):
        assert newest_verdicts([pack_verdicts(found := newest_verdicts([data]))]) == found


def test_old_or_truncated_claim_reads_as_empty(tmp_path: Path) -> None:
    files = SpotCheckFiles(tmp_path)
    claim = wire.Claim((wire.Sequences("a", 0, 2, (5, 70_000)),), True)
    files.keep_claim(1, claim)
    assert (files.claim(1), files.claim(17)) == (claim, wire.Claim())
    whole = (path := next(tmp_path.iterdir())).read_bytes()
    for size in range(len(whole)):
        path.write_bytes(whole[:size])
        assert files.claim(1) == wire.Claim()

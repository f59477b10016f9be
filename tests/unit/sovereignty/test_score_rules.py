"""Tests of which scores the gate lets onto the members' scoreboard, and under which names."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.errors import PolicyError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.session import policy_of
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.permit import Decision, Denied, Kind
from swarm.sovereignty.policy import Dataset, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.score_rules import ScoreRules, ScoreSource, ScoreTitle
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.policies import keep_policy, policy_path

POLICY = """version = 2
[[dataset]]
name = "letters"
files = ["*.txt"]
label = "sovereign"
residency = "DE"
licence = "MIT"
language = "de"
uses = ["shared-base"]
"""
LETTERS = Dataset(
    name="letters",
    files=("*.txt",),
    label=Label.SOVEREIGN,
    residency="DE",
    licence="MIT",
    language="de",
    uses=(Use.SHARED_BASE,),
)
NEWS = replace(LETTERS, name="news", language="fr")
SHARED_NEWS = replace(NEWS, scores=True, score_names=("quiz",))
PRIVATE_NEWS = replace(SHARED_NEWS, label=Label.PRIVATE)
DP_NEWS = replace(SHARED_NEWS, privacy=Privacy.DP)

LETTERS_LOSS = ScoreSource("a secret", "loss", "letters")
NEWS_LOSS = ScoreSource("a secret", "loss", "news")
TOTAL_LOSS = ScoreSource("a secret", "loss", "")
QUIZ = ScoreSource("quiz", "exam", "news")
METRIC = ScoreSource("quiz", "metric", "")


def make_gate(rules: ScoreRules, *, isolation: str = "none", decisions: list[Decision] | None = None) -> Gate:
    restrictions = join_all(restrictions_of(dataset, isolation) for dataset in rules.trained)
    policy = ActivePolicy("digest", restrictions, score_rules=rules)
    on_decision = None if decisions is None else decisions.append
    return Gate(region="eu", label=restrictions.label, min_contributors=3, policy=policy, on_decision=on_decision)


def decide(gate: Gate, source: ScoreSource) -> ScoreTitle | Reason:
    (answer,) = gate.check_scores([source], round_number=4)
    return answer.code if isinstance(answer, Denied) else answer


def load_policy(folder: Path, extra: str = "") -> Policy:
    path = folder / "policy.toml"
    path.write_text(POLICY + extra)
    return read_policy(path)


@pytest.mark.parametrize(
    ("trained", "evaluated", "source", "expected"),
    [
        # Without the keys, only the figure that observers get may leave.
        ((LETTERS,), (NEWS,), LETTERS_LOSS, ScoreTitle("held-out loss", "loss", "")),
        ((SHARED_NEWS,), (), NEWS_LOSS, ScoreTitle("held-out loss", "loss", "fr")),
        ((LETTERS, NEWS), (), TOTAL_LOSS, ScoreTitle("held-out loss", "loss", "")),
        ((LETTERS, NEWS), (), NEWS_LOSS, Reason.SCORE_NOT_ALLOWED),
        ((LETTERS,), (NEWS,), NEWS_LOSS, Reason.SCORE_NOT_ALLOWED),
        ((LETTERS,), (NEWS,), QUIZ, Reason.SCORE_NOT_ALLOWED),
        ((), (), METRIC, Reason.SCORE_NOT_ALLOWED),
        # The keys allow and forbid.
        ((LETTERS, SHARED_NEWS), (), NEWS_LOSS, ScoreTitle("held-out loss", "loss", "fr")),
        ((LETTERS,), (SHARED_NEWS,), NEWS_LOSS, ScoreTitle("evaluation loss", "loss", "fr")),
        ((LETTERS,), (SHARED_NEWS,), QUIZ, ScoreTitle("quiz", "exam", "fr")),
        ((SHARED_NEWS,), (), METRIC, ScoreTitle("quiz", "metric", "fr")),
        ((LETTERS,), (SHARED_NEWS,), METRIC, Reason.SCORE_NOT_ALLOWED),
        ((LETTERS, replace(NEWS, scores=False)), (), TOTAL_LOSS, Reason.SCORE_NOT_ALLOWED),
        ((LETTERS,), (replace(SHARED_NEWS, scores=False),), QUIZ, Reason.SCORE_NOT_ALLOWED),
        # No key releases private data, or data under differential privacy.
        ((LETTERS,), (PRIVATE_NEWS,), NEWS_LOSS, Reason.PRIVATE_DATA),
        ((LETTERS,), (PRIVATE_NEWS,), TOTAL_LOSS, Reason.PRIVATE_DATA),
        ((LETTERS,), (DP_NEWS,), QUIZ, Reason.PRIVACY_MISSING),
        ((replace(LETTERS, label=Label.PRIVATE),), (SHARED_NEWS,), QUIZ, Reason.PRIVATE_DATA),
        ((replace(LETTERS, privacy=Privacy.DP),), (SHARED_NEWS,), QUIZ, Reason.PRIVACY_MISSING),
        # The trainer cannot add texts of its own.
        ((SHARED_NEWS,), (), ScoreSource("a secret", "exam", "news"), Reason.SCORE_NOT_ALLOWED),
        ((SHARED_NEWS,), (), ScoreSource("quiz", "a secret", "news"), Reason.SCORE_NOT_ALLOWED),
        ((SHARED_NEWS,), (), LETTERS_LOSS, Reason.SCORE_NOT_ALLOWED),
    ],
)
def test_policy_decides_on_each_score(
    trained: tuple[Dataset, ...], evaluated: tuple[Dataset, ...], source: ScoreSource, expected: ScoreTitle | Reason
) -> None:
    assert decide(make_gate(ScoreRules(trained, evaluated)), source) == expected


def test_trainer_with_too_little_isolation_shares_nothing() -> None:
    gate = make_gate(ScoreRules((LETTERS,)), isolation="confined")

    assert decide(gate, LETTERS_LOSS) == Reason.ISOLATION_TOO_LOW


def test_forbidden_held_out_loss_is_hidden_from_observers_too() -> None:
    assert make_gate(ScoreRules((LETTERS,))).may_publish_held_out_loss
    assert not make_gate(ScoreRules((replace(LETTERS, scores=False),))).may_publish_held_out_loss


def test_each_release_is_recorded_and_each_denial_once() -> None:
    decisions: list[Decision] = []
    gate = make_gate(ScoreRules((LETTERS,), (NEWS,)), decisions=decisions)

    for round_number in (1, 2):
        gate.check_scores([LETTERS_LOSS, QUIZ], round_number=round_number)

    assert [decision.line for decision in decisions] == [
        "denied/scores/1/score_not_allowed/digest/-",
        "permit/scores/1/allowed/digest/-",
        "permit/scores/2/allowed/digest/-",
    ]
    assert not gate.protocol_permit.covers(Kind.SCORES, "anybody")


def test_only_a_key_that_is_set_changes_the_digest(tmp_path: Path) -> None:
    extras = ("", "scores = true", "scores = false", 'score_names = ["quiz"]')
    digests = [load_policy(tmp_path, extra).digest for extra in extras]

    assert digests[0] == "9069e2a294b6e00a16ec4cb5ee2cb1879edf492cf9137fa7ad6cd6e24a9dcec1"
    assert len(set(digests)) == len(extras)


@pytest.mark.parametrize("names", ['""', '"a\\u001b"', f'"{"a" * 65}"', '"a",' * 33], ids=range(4))
def test_unusable_score_names_are_refused(tmp_path: Path, names: str) -> None:
    with pytest.raises(PolicyError, match="score_names of letters"):
        load_policy(tmp_path, f"score_names = [{names}]")


def test_altered_copy_of_the_policy_releases_nothing(tmp_path: Path) -> None:
    policy = load_policy(tmp_path, "scores = false")
    keep_policy(tmp_path, policy)
    config = NodeConfig(join=(), state=str(tmp_path), policy=policy.digest, data=(DataUsed.of(LETTERS),))
    assert policy_of(config).score_rules == ScoreRules(policy.datasets)

    policy_path(tmp_path, policy.digest).write_text(POLICY)

    assert policy_of(config).score_rules is None

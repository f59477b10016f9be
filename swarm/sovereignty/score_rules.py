"""Decides which of a peer's scores its policy lets onto the members' scoreboard, and under which names.

This is the part of the gate's rule 9 that depends on single data sets. The trainer describes each score, but it has
read the data and is not trusted. Its description therefore only selects among the texts of the policy and of this
module. The names of data sets are private, and never leave.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Denied
from swarm.sovereignty.policy import Dataset
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy

SCORE_KINDS = ("loss", "exam", "metric")
HELD_OUT_LOSS = "held-out loss"
EVALUATION_LOSS = "evaluation loss"


@dataclass(frozen=True)
class ScoreSource:
    """The trainer's description of a score."""

    name: str
    kind: str
    dataset: str
    """The data set that it was measured on, or "" if it may depend on any of them."""


@dataclass(frozen=True)
class ScoreTitle:
    """The texts with which a score may leave."""

    name: str
    kind: str
    language: str


@dataclass(frozen=True)
class ScoreRules:
    """The data sets that a peer uses, as its policy describes them. The built-in open policy has none."""

    trained: tuple[Dataset, ...] = ()
    evaluated: tuple[Dataset, ...] = ()
    """The data sets that are only for evaluation."""

    @property
    def forbids_held_out_loss(self) -> bool:
        """Whether the owner forbids scores of any of the training data."""
        return any(dataset.scores is False for dataset in self.trained)

    def check(self, source: ScoreSource) -> ScoreTitle | Denied:
        """Return the title under which a score may leave, or the reason why it may not."""
        if source.kind not in SCORE_KINDS:
            return Denied(Reason.SCORE_NOT_ALLOWED, "it is not a loss, an exam or a metric")

        datasets = [dataset for dataset in (*self.trained, *self.evaluated) if source.dataset in ("", dataset.name)]
        if source.dataset and not datasets:
            return Denied(Reason.SCORE_NOT_ALLOWED, "this peer no longer uses its data set")
        for dataset in datasets:
            denied = _check_dataset(dataset)
            if denied is not None:
                return denied

        if source.kind != "loss":
            return _check_name(source, datasets)
        # Observers get the loss over all the training data (rule 6), so only that loss needs no key in the policy.
        if not source.dataset or tuple(datasets) == self.trained:
            # They do not get its language, which therefore does need one.
            may_name_language = all(dataset.scores for dataset in self.trained)
            return ScoreTitle(HELD_OUT_LOSS, "loss", _common_language(self.trained) if may_name_language else "")

        (dataset,) = datasets
        if not dataset.scores:
            return Denied(Reason.SCORE_NOT_ALLOWED, f"to share it, give {dataset.name!r} `scores = true` in the policy")
        name = HELD_OUT_LOSS if dataset in self.trained else EVALUATION_LOSS
        return ScoreTitle(name, "loss", dataset.language)


def _check_dataset(dataset: Dataset) -> Denied | None:
    """Deny if no score at all may depend on this data set."""
    if dataset.label is Label.PRIVATE:
        return Denied(Reason.PRIVATE_DATA, f"{dataset.name!r} is labelled private")
    if dataset.privacy in (Privacy.DP, Privacy.ENCLAVE):
        return Denied(Reason.PRIVACY_MISSING, f"{dataset.name!r} demands {dataset.privacy}, which covers no score")
    if dataset.scores is False:
        return Denied(Reason.SCORE_NOT_ALLOWED, f"{dataset.name!r} has `scores = false` in the policy")
    return None


def _check_name(source: ScoreSource, datasets: Sequence[Dataset]) -> ScoreTitle | Denied:
    """Allow an exam or a metric if each data set that it may depend on lists its name."""
    if not datasets:
        return Denied(Reason.SCORE_NOT_ALLOWED, "to share it, write a policy that lists its name in `score_names`")
    for dataset in datasets:
        if source.name not in dataset.score_names:
            advice = f"to share it, add its name to the `score_names` of {dataset.name!r} in the policy"
            return Denied(Reason.SCORE_NOT_ALLOWED, advice)
    return ScoreTitle(source.name, source.kind, _common_language(datasets))


def _common_language(datasets: Sequence[Dataset]) -> str:
    languages = {dataset.language for dataset in datasets}
    return languages.pop() if len(languages) == 1 else ""

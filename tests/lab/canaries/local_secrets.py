"""Gives each member of the canary lab secrets besides its text, which may be in its state folder but nowhere else.

- ada shares its held-out loss, as by default. It also scores two evaluation sets with secret names, of which one is
  private and the other lacks `scores = true`.
- bo has `scores = false`.
- cy runs `own_loop.py`, with a secret in a local parameter. Its policy lists one metric, and the other one's name is
  a secret.
"""

import json
import secrets
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

from swarm import events
from swarm.charter.manifest import Training
from swarm.node.training.messages import round_figure
from swarm.storage.scores import Series, read_scores
from tests.processes.commands import Peer

_PERMITTED_METRIC = "surprise"
_EVALUATION_SET = """
[[dataset]]
name = "{name}"
files = ["{label}.txt"]
label = "{label}"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["evaluation"]
"""
_EVALUATION_WORDS = 400
_FLOAT32_DECIMALS = 6


class LocalSecrets:
    """Fresh secrets, and the knowledge of which scores the policies that `plant` writes forbid."""

    def __init__(self) -> None:
        self.parameter = secrets.token_hex(16)
        self.metric_name = secrets.token_hex(8)
        self.dataset_names = {"private": secrets.token_hex(8), "open": secrets.token_hex(8)}

    def plant(self, member: str, data: Path) -> None:
        """Extend the policy in a member's data folder, which has one data set so far."""
        path = data / "policy.toml"
        policy = path.read_text()
        if member == "ada":
            policy = policy.replace("*.txt", "text.txt")
            for label, name in self.dataset_names.items():
                (data / f"{label}.txt").write_text(" ".join(secrets.token_hex(3) for _ in range(_EVALUATION_WORDS)))
                policy += _EVALUATION_SET.format(name=name, label=label)
        elif member == "bo":
            policy += "scores = false\n"
        else:
            policy += f'score_names = ["{_PERMITTED_METRIC}"]\n'
        path.write_text(policy)

    def prepare_own_loop(self, data: Path, model: Mapping[str, object], training: Training) -> str:
        """Write the settings of cy's script beside its data folder, and return the command for `--trainer`."""
        settings = {
            "model": model,
            "sequence_length": training.sequence_length,
            "batch_size": training.batch_size,
            "parameter": self.parameter,
            "permitted_metric": _PERMITTED_METRIC,
            "forbidden_metric": self.metric_name,
        }
        path = data.with_name("own-loop.json")
        path.write_text(json.dumps(settings))
        return shlex.join(["python", str(Path(__file__).with_name("own_loop.py")), str(path), str(data / "text.txt")])

    def names_and_parameters(self, member: str) -> list[str]:
        """Return those of a member's secrets that are texts."""
        return {"ada": list(self.dataset_names.values()), "bo": [], "cy": [self.parameter, self.metric_name]}[member]

    def forbidden_series(self, state: Path) -> list[Series]:
        """Return the series that must stay in a state folder, which has its member's name."""
        secret_names = self.names_and_parameters(state.name)
        return [series for series in read_scores(state) if state.name == "bo" or series.name in secret_names]

    def permitted_series(self, state: Path) -> list[Series]:
        forbidden = self.forbidden_series(state)
        return [series for series in read_scores(state) if series not in forbidden]

    def forbidden_numbers(self, state: Path) -> set[float]:
        """Return each forbidden score, and the scores of every sample's pieces, which no policy can release."""
        return _means(self.forbidden_series(state)) | _pieces(read_scores(state))

    def without_coincidences(self, numbers: set[float], state: Path, peers: Iterable[Peer]) -> set[float]:
        """Return those of a member's numbers that have no other reason to be outside its state folder.

        Trainers report four digits, so some scores equal a training loss, a permitted score or another member's.
        """
        innocent = _means(self.permitted_series(state))
        for peer in peers:
            reports = [*peer.events_of(events.TrainingProgress), *peer.events_of(events.UpdateReady)]
            innocent.update(report.loss for report in reports if report.loss is not None)
            if peer.state != state:
                others_series = read_scores(peer.state)
                innocent |= _means(others_series) | _pieces(others_series)
            if peer.state != state or self.permitted_series(state):
                innocent.update(event.loss for event in peer.events_of(events.HeldOutLoss))
        rounded = {round(number, _FLOAT32_DECIMALS) for number in innocent}
        # The float 5.5 is two bytes followed by zeros, which turn up in packet headers by chance.
        distinctive = {number for number in numbers if not (256 * number).is_integer()}
        return {number for number in distinctive if round(number, _FLOAT32_DECIMALS) not in rounded}


def _means(all_series: Iterable[Series]) -> set[float]:
    """Return the scores both as a scoreboard would have them, and rounded as in a summary for observers."""
    means = {value for series in all_series for _, value in series.curve}
    return means | set(map(round_figure, means))


def _pieces(all_series: Iterable[Series]) -> set[float]:
    return {piece for series in all_series for point in series.points for piece in point.pieces}

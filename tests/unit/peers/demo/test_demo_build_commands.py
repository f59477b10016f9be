"""The commands that make the regions' own models, on made-up answers: order, two at a time, refusals, failures."""

import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from peers.demo import builds
from peers.demo.builds import make_models
from peers.demo.result import Model
from peers.demo.settings import Settings as PilotSettings
from peers.tools.build.console import require_libraries
from peers.tools.build.manifest import Base, BuildManifest, Result, Stage
from peers.tools.build.scores import CanaryScore, Evaluation, LanguageScore
from peers.tools.build.settings import Canaries, Limits, Settings
from swarm.errors import TapestryError, UsageError
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.uses import Privacy, Use
from tests.unit.peers.demo.unstarted_peers import make_unstarted_peer

REGIONS = ("eu", "east-asia", "southeast-asia")


def stage(n: int, verdict: Any, after: float) -> Stage:
    used = DataUsed(
        name="private text, de",
        digest="ab",
        label=Label.PRIVATE,
        residency="DE",
        licence="CC0-1.0",
        language="de",
        uses=(Use.SOVEREIGN_BUILD,),
        privacy=Privacy.LICENCE,
        files=1,
        bytes=5,
    )
    score = LanguageScore(language="de", is_own=True, base=4.0, before=4.0, after=after, scored_bytes=9)
    return Stage(
        number=n,
        name="cpt" if n == 1 else "sft",
        method="lora",
        data=(used,),
        settings=Settings(steps=7),
        canaries=Canaries(),
        parent="",
        result="cd",
        folder="",
        evaluation=Evaluation(languages=(score,), canaries=(CanaryScore(rank=1, alternatives=3, exposure_bits=2.0),)),
        limits=Limits(),
        verdict=verdict,
        reasons=("too much",) if verdict == "refused" else (),
        decision="",
        isolation="confined",
        final_loss=1.5,
        started=10.0,
        finished=12.5,
    )


def record(*stages: Stage) -> dict[str, Any]:
    found = BuildManifest(
        code="1",
        created=0.0,
        base=Base(run_id="run", round=3, record="", state="", checkpoint="", weights=""),
        member="",
        jurisdiction="DE",
        data_folder="",
        policy="",
        policy_digest="",
        stages=stages,
    )
    made = Result(folder="model", digest="ef", stage=1) if found.accepted else None
    return msgspec.to_builtins(msgspec.structs.replace(found, result=made)) | {"left_out": [], "statement": "ab"}


SHOWN = {
    "signer": "12D3",
    "statement": {
        "predicate": {"base": {"run_id": "run", "round": 3, "state": "56"}, "rounds": [], "data": [], "stages": []}
    },
}
VERIFIED = {"signer_is": "known", "coverage": {"records": 3, "means": 2, "weights": True}}


class Answers:
    """Stands in for the commands: gives made-up output, and remembers which command ran when."""

    def __init__(self, ran: dict[str, Any]) -> None:
        self.ran = ran
        """For each region the document of `build run`; a sentence if it fails; None if it runs until it is stopped."""
        self.said: list[tuple[str, ...]] = []
        self.threads: set[int] = set()
        self._second_began = threading.Event()
        self.stopped = threading.Event()

    def __enter__(self) -> "Answers":
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()

    def run(self, *words: Any, wrapper: Sequence[str] = ()) -> dict[str, Any]:
        region = words[2].parent.name
        self.said.append((region, *words[:2], *(["apart"] if wrapper else [])))
        self.threads.add(threading.get_ident())
        if region == REGIONS[1]:
            self._second_began.set()
        assert self._second_began.wait(60), "the second region begins before the first has ended"
        answer = {"run": self.ran[region], "verify": VERIFIED, "show": SHOWN}.get(words[1], {})
        if answer is None:
            assert self.stopped.wait(60)
            answer = "stopped"
        if isinstance(answer, str):
            raise TapestryError(answer)
        return dict(answer)

    def of(self, region: str) -> list[list[str]]:
        return [words for name, *words in self.said if name == region]


def made(out: Path, notify: Callable[[str], None] = lambda _: None) -> dict[str, Model]:
    settings = PilotSettings(rounds=2, out=out, seed=0, build=True)
    for region in REGIONS:
        (settings.sovereign / region).mkdir(parents=True)
    peers = [make_unstarted_peer(region, region, out / "state", own=out / "data") for region in REGIONS]
    return make_models(settings, peers, out / "state0", notify)


def answered(monkeypatch: pytest.MonkeyPatch, *, apart: bool = True, **ran: Any) -> Answers:
    """Every region's answer is a whole build, except for the regions named in `ran`."""
    good = record(stage(1, "accepted", 3.5))
    answers = Answers({name: ran.get(name.replace("-", "_"), good) for name in REGIONS})
    monkeypatch.setattr(builds, "Commands", lambda: answers)
    monkeypatch.setattr(builds, "has_namespaces", lambda: apart)
    return answers


WHOLE = [["build", "new"], ["build", "run", "apart"], ["lineage", "verify"], ["lineage", "show"]]


def test_every_region_gives_its_commands_in_order_and_two_work_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = answered(monkeypatch)
    messages = list[str]()
    models = made(tmp_path, messages.append)
    assert list(models) == list(REGIONS)
    assert [answers.of(region) for region in REGIONS] == [WHOLE] * 3
    assert len(answers.threads) == 2
    assert "eu: own model made in 1 stages, -0.500 bits per byte in its own languages" in messages
    for region, model in models.items():
        assert (model.member, model.digest, model.has_network) == (region, "ef", False)
        assert model.lineage is not None
        assert model.lineage.means == 2
        (only,) = model.stages
        assert (only.steps, only.data, only.label) == (7, ("private text, de",), "private")
        assert (only.exposure_bits, only.seconds, only.before, only.after) == (2.0, 2.5, {"de": 4.0}, {"de": 3.5})
    assert all((tmp_path / "sovereign" / region / "recipe.toml").is_file() for region in REGIONS)


def test_model_from_before_a_refused_stage_is_signed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refused = record(stage(1, "accepted", 3.5), stage(2, "refused", 9.0))
    answers = answered(monkeypatch, east_asia=refused)
    messages = list[str]()
    models = made(tmp_path, messages.append)
    assert answers.of("east-asia") == [*WHOLE[:2], ["lineage", "sign"], *WHOLE[2:]]
    assert "east-asia: the quality check refuses stage sft: too much" in messages
    assert [each.verdict for each in models["east-asia"].stages] == ["accepted", "refused"]
    assert models["east-asia"].digest == "ef"


def test_a_region_whose_first_stage_is_refused_has_no_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = answered(monkeypatch, eu=record(stage(1, "refused", 9.0)))
    models = made(tmp_path)
    assert answers.of("eu") == WHOLE[:2]
    assert (models["eu"].digest, models["eu"].lineage, models["eu"].accepted) == (None, None, ())


def test_a_failure_names_the_region_and_ends_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = answered(monkeypatch, eu="the disk is full", east_asia=None)
    with pytest.raises(TapestryError, match="eu's own model: the disk is full"):
        made(tmp_path)
    assert answers.stopped.is_set()
    assert answers.of("east-asia") == WHOLE[:2]


def test_network_access_without_namespaces_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = answered(monkeypatch, apart=False)
    models = made(tmp_path)
    assert ["build", "run"] in answers.of("eu")
    assert all(model.has_network for model in models.values())


def test_missing_libraries_are_reported_before_any_work(monkeypatch: pytest.MonkeyPatch) -> None:
    require_libraries()
    monkeypatch.setattr("peers.tools.build.console.find_spec", lambda name: None if name == "trl" else object())
    with pytest.raises(UsageError, match=r'own models need trl: .* -m pip install "tapestry-swarm\[build\]"'):
        require_libraries()

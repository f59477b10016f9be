"""Tests which commands `tapestry demo --build` runs to make each region's own model, with a stand-in for them.

A *build* trains such a model from the Shared Base in stages, each of which a quality check accepts or refuses.
`build run` prints the build's *manifest*, and `lineage` signs, verifies and shows a statement of the model's origin.
"""

import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from peers.demo import builds
from peers.demo.builds import make_models
from peers.demo.result import Model
from peers.demo.settings import Settings as DemoSettings
from peers.tools.build.console import require_libraries
from peers.tools.build.manifest import Result, Stage
from peers.tools.build.scores import Evaluation
from peers.tools.build.settings import Settings as StageSettings
from swarm.errors import TapestryError, UsageError
from swarm.sovereignty.labels import Label
from tests.unit.peers.demo.unstarted_peers import make_unstarted_peer
from tests.unit.peers.tools.build import manifests

REGIONS = ("eu", "east-asia", "southeast-asia")
MODEL_DIGEST = "ef"
TIMEOUT_S = 60
BUILD_COMMANDS = ["build new", "build run (without network)"]
CHECK_COMMANDS = ["lineage verify", "lineage show"]

SHOW_OUTPUT = {
    "signer": "12D3",
    "statement": {
        "predicate": {"base": {"run_id": "run", "round": 3, "state": "56"}, "rounds": [], "data": [], "stages": []}
    },
}
VERIFY_OUTPUT = {"signer_is": "known", "coverage": {"records": 3, "means": 2, "weights": True}}


def make_stage(number: int, *, is_accepted: bool) -> Stage:
    """Return a stage that takes German from 4.0 bits per byte to 3.5 if it is accepted, and to 9.0 if not."""
    score = manifests.make_language_score("de", after=3.5 if is_accepted else 9.0, base=4.0, is_own=True)
    return manifests.make_stage(
        number,
        name="cpt" if number == 1 else "sft",
        data=(manifests.make_data_used("private text, de", Label.PRIVATE, language="de"),),
        settings=StageSettings(steps=7),
        evaluation=Evaluation(languages=(score,), canaries=(manifests.make_canary_score(bits=2.0),)),
        verdict="accepted" if is_accepted else "refused",
        reasons=() if is_accepted else ("too much",),
        started=10.0,
        finished=12.5,
    )


def make_build_output(*stages: Stage) -> dict[str, Any]:
    """Return what `tapestry build run --json` prints after these stages."""
    manifest = manifests.make_manifest(*stages)
    if manifest.accepted_stages:
        manifest = msgspec.structs.replace(manifest, result=Result(folder="model", digest=MODEL_DIGEST, stage=1))
    return msgspec.to_builtins(manifest) | {"left_out": [], "statement": "ab"}


class FakeCommands:
    """Stands in for the demo's `Commands`: returns made-up output, and records each region's commands."""

    def __init__(self) -> None:
        # How `build run` ends in each region. All builds succeed, unless a test changes these.
        self.build_outputs = dict.fromkeys(REGIONS, make_build_output(make_stage(1, is_accepted=True)))
        self.build_errors: dict[str, str] = {}
        self.hanging_region: str | None = None

        self.history: dict[str, list[str]] = {region: [] for region in REGIONS}
        self.thread_ids: set[int] = set()
        self.stopped = threading.Event()
        self._second_region_began = threading.Event()

    def __enter__(self) -> FakeCommands:
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()

    def run(self, group: str, action: str, build: Path, *_: object, wrapper: Sequence[str] = ()) -> dict[str, Any]:
        region = build.parent.name
        command = f"{group} {action}"
        # The demo's only wrapper is the one that takes the network away.
        self.history[region].append(f"{command} (without network)" if wrapper else command)
        self.thread_ids.add(threading.get_ident())

        # This wait would time out if the regions were built one after the other.
        if region == REGIONS[1]:
            self._second_region_began.set()
        assert self._second_region_began.wait(TIMEOUT_S), "the second region begins before the first has ended"

        if command == "build run":
            return self._run_build(region)
        outputs = {"lineage verify": VERIFY_OUTPUT, "lineage show": SHOW_OUTPUT}
        return dict(outputs.get(command, {}))

    def _run_build(self, region: str) -> dict[str, Any]:
        if region == self.hanging_region:
            assert self.stopped.wait(TIMEOUT_S)
            raise TapestryError("stopped")
        if region in self.build_errors:
            raise TapestryError(self.build_errors[region])
        return dict(self.build_outputs[region])


@pytest.fixture
def commands(monkeypatch: pytest.MonkeyPatch) -> FakeCommands:
    fake = FakeCommands()
    monkeypatch.setattr(builds, "Commands", lambda: fake)
    monkeypatch.setattr(builds, "has_namespaces", lambda: True)
    return fake


def build_all_regions(out: Path, log: Callable[[str], None] = lambda _: None) -> dict[str, Model]:
    settings = DemoSettings(rounds=2, out=out, seed=0, build=True)
    for region in REGIONS:
        (settings.sovereign / region).mkdir(parents=True)
    peers = [make_unstarted_peer(region, region, out / "state", own=out / "data") for region in REGIONS]
    return make_models(settings, peers, out / "state0", log)


def test_every_region_runs_its_commands_in_order_and_two_work_at_a_time(commands: FakeCommands, tmp_path: Path) -> None:
    build_all_regions(tmp_path)

    for region in REGIONS:
        assert commands.history[region] == BUILD_COMMANDS + CHECK_COMMANDS
        assert (tmp_path / "sovereign" / region / "recipe.toml").is_file()
    assert len(commands.thread_ids) == 2


@pytest.mark.usefixtures("commands")
def test_each_model_is_described_from_the_output_of_its_commands(tmp_path: Path) -> None:
    log: list[str] = []

    models = build_all_regions(tmp_path, log.append)

    assert list(models) == list(REGIONS)
    assert "eu: own model made in 1 stages, -0.500 bits per byte in its own languages" in log
    for region, model in models.items():
        assert model.member == region
        assert model.digest == MODEL_DIGEST
        assert not model.has_network
        assert model.lineage is not None
        assert model.lineage.means == 2
        (stage,) = model.stages
        assert stage.steps == 7
        assert stage.data == ("private text, de",)
        assert stage.label == "private"
        assert stage.exposure_bits == 2.0
        assert stage.seconds == 12.5 - 10.0
        assert stage.before == {"de": 4.0}
        assert stage.after == {"de": 3.5}


def test_model_from_before_a_refused_stage_is_signed(commands: FakeCommands, tmp_path: Path) -> None:
    commands.build_outputs["east-asia"] = make_build_output(
        make_stage(1, is_accepted=True), make_stage(2, is_accepted=False)
    )
    log: list[str] = []

    model = build_all_regions(tmp_path, log.append)["east-asia"]

    assert commands.history["east-asia"] == [*BUILD_COMMANDS, "lineage sign", *CHECK_COMMANDS]
    assert "east-asia: the quality check refuses stage sft: too much" in log
    assert [stage.verdict for stage in model.stages] == ["accepted", "refused"]
    assert model.digest == MODEL_DIGEST


def test_a_region_whose_first_stage_is_refused_has_no_model(commands: FakeCommands, tmp_path: Path) -> None:
    commands.build_outputs["eu"] = make_build_output(make_stage(1, is_accepted=False))

    model = build_all_regions(tmp_path)["eu"]

    assert commands.history["eu"] == BUILD_COMMANDS
    assert model.digest is None
    assert model.lineage is None
    assert model.accepted == ()


def test_a_failure_names_the_region_and_ends_the_others(commands: FakeCommands, tmp_path: Path) -> None:
    commands.build_errors["eu"] = "the disk is full"
    commands.hanging_region = "east-asia"

    with pytest.raises(TapestryError, match="eu's own model: the disk is full"):
        build_all_regions(tmp_path)

    assert commands.stopped.is_set()
    assert commands.history["east-asia"] == BUILD_COMMANDS


def test_network_access_without_namespaces_is_reported(
    commands: FakeCommands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(builds, "has_namespaces", lambda: False)

    models = build_all_regions(tmp_path)

    assert "build run" in commands.history["eu"]
    assert all(model.has_network for model in models.values())


def test_missing_libraries_are_reported_before_any_work(monkeypatch: pytest.MonkeyPatch) -> None:
    require_libraries()  # It raises nothing while all are installed.
    monkeypatch.setattr("peers.tools.build.console.find_spec", lambda name: None if name == "trl" else object())

    with pytest.raises(UsageError, match=r'own models need trl: .* -m pip install "tapestry-swarm\[build\]"'):
        require_libraries()

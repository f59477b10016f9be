"""Makes the manifests of builds, for tests that need no real model.

A *build* fine-tunes the Shared Base in *stages*, and its *manifest* lists them with their data and scores. Keyword
arguments replace the fields of that name.
"""

from pathlib import Path

import msgspec
import numpy as np

from peers.tools.build.manifest import Base, BuildManifest, Stage
from peers.tools.build.scores import CanaryScore, Evaluation, LanguageScore
from peers.tools.build.settings import Canaries, Limits, Settings
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.disk import replace_file
from swarm.storage.tensors import safetensors_parts


def make_data_used(name: str, label: Label = Label.OPEN, **fields: object) -> DataUsed:
    """Return a manifest's entry for a data set that is bound to Germany and may be used for builds."""
    data = DataUsed(
        name=name,
        label=label,
        residency="DE",
        licence="CC0-1.0",
        uses=(Use.SOVEREIGN_BUILD,),
        privacy=Privacy.LICENCE,
        digest=f"digest of {name}",
    )
    return msgspec.structs.replace(data, **fields)


def make_language_score(language: str, after: float, base: float = 3.0, *, is_own: bool = False) -> LanguageScore:
    """Return bits per byte for the Shared Base and `after` a stage. A build's own languages are those it trains on."""
    return LanguageScore(language=language, is_own=is_own, base=base, before=base, after=after, scored_bytes=100)


def make_canary_score(bits: float) -> CanaryScore:
    """Return the score of a canary, a secret planted in the data. The more `bits`, the better it was memorised."""
    return CanaryScore(rank=1, alternatives=1023, exposure_bits=bits)


GOOD_EVALUATION = Evaluation(
    languages=(make_language_score("de", after=2.5, is_own=True), make_language_score("fr", after=3.1)),
    canaries=(make_canary_score(bits=1.0), make_canary_score(bits=2.0)),
)
"""Scores that pass the default quality check."""


def make_stage(number: int = 1, parent: str = "base", **fields: object) -> Stage:
    """Return an accepted stage. `parent` is the digest of the weights that it began from, and "result N" its own."""
    stage = Stage(
        number=number,
        name="cpt",
        method="lora",
        data=(make_data_used("notes"),),
        settings=Settings(),
        canaries=Canaries(),
        parent=parent,
        result=f"result {number}",
        folder=f"{number}-cpt",
        evaluation=GOOD_EVALUATION,
        limits=Limits(),
        verdict="accepted",
        reasons=(),
        decision="permit",
        isolation="confined",
        final_loss=1.0,
        started=1.0,
        finished=2.0,
    )
    return msgspec.structs.replace(stage, **fields)


def make_manifest(*stages: Stage, **fields: object) -> BuildManifest:
    """Return the manifest of a build in Germany, on the Shared Base of round 2."""
    base = Base(run_id="11" * 32, round=2, record="22" * 32, state="33" * 32, checkpoint="state", weights="base")
    manifest = BuildManifest(
        code="0",
        created=0.0,
        base=base,
        member="acme",
        jurisdiction="DE",
        data_folder="data",
        policy="policy.toml",
        policy_digest="ab" * 32,
        stages=stages,
    )
    return msgspec.structs.replace(manifest, **fields)


def write_weights(folder: Path, value: float, name: str = "model.safetensors") -> Path:
    """Create a folder with a safetensors file of four weights that all have this value, and return the folder."""
    folder.mkdir(parents=True)
    replace_file(folder / name, safetensors_parts({"w": np.full(4, value, np.float32)}))
    return folder

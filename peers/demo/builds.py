"""Builds each region's own model for `tapestry demo --build`, with `build new`, `build run` and `lineage verify`.

A *build* fine-tunes the Shared Base in stages, on text that a member has kept out of the shared rounds. Its *lineage*
is a signed statement of where the resulting model comes from.

Every process of the shared rounds has ended by now, so the builds use only what is on disk: state folders, key files,
and that text. The training command runs in an empty network namespace if this machine lets an ordinary user create one.
The trainer that it starts is sandboxed in either case.

A stage that fails the build's quality check ends that region's build, but not the demo. The region's model is then the
result of its last accepted stage.
"""

import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec
import tomli_w

from peers.demo.commands import Commands, format_options
from peers.demo.own_text import make_recipe
from peers.demo.peer import PilotPeer
from peers.demo.result import LineageStage, Model, OwnLineage, OwnScore, OwnStage
from peers.demo.settings import Settings
from peers.tools.build.manifest import BuildManifest, Stage
from swarm.errors import TapestryError
from swarm.sovereignty.labels import strictest

_OFFLINE_WRAPPER = ("unshare", "--user", "--map-root-user", "--net")
"""A command prefix that starts the command in an empty network namespace."""
_MAX_PARALLEL_BUILDS = 2


def has_namespaces() -> bool:
    """Return whether this machine can give a process a network namespace of its own."""
    try:
        return subprocess.run([*_OFFLINE_WRAPPER, "true"], capture_output=True, check=False).returncode == 0
    except OSError:
        return False


def make_models(
    settings: Settings, peers: Sequence[PilotPeer], initial_weights: Path, log: Callable[[str], None]
) -> dict[str, Model]:
    """Build every region's own model, and return the models by region.

    A region's build starts from the state folder of a peer whose member has kept text back.

    Raises:
        TapestryError: A command of one of the builds failed.
    """
    builders = {peer.region: peer for peer in peers if peer.member.own is not None}
    wrapper = _OFFLINE_WRAPPER if has_namespaces() else ()

    # On exit the commands are stopped first, which frees the threads that wait for them.
    with ThreadPoolExecutor(_MAX_PARALLEL_BUILDS) as threads, Commands() as commands:
        region_by_future = {
            threads.submit(_build_model, settings, peer, initial_weights, commands, wrapper): region
            for region, peer in builders.items()
        }
        for future in as_completed(region_by_future):
            region = region_by_future[future]
            try:
                log(f"{region}: {_describe_outcome(future.result())}")
            except TapestryError as error:
                raise TapestryError(f"{region}'s own model: {error}") from None
    return {region: future.result() for future, region in region_by_future.items()}


def collect_own_scores(models: Mapping[str, Model], untrained: Mapping[str, float]) -> dict[str, OwnScore]:
    """Return, for each language, the scores that the builds measured together with the untrained model's score."""
    # Every build starts from the Shared Base, so any build's score before its first stage is that of the Shared Base.
    any_model = next(iter(models.values()))
    shared_scores = any_model.stages[0].before
    final_scores = {region: model.accepted[-1].after for region, model in models.items() if model.accepted}

    scores: dict[str, OwnScore] = {}
    for language, untrained_score in untrained.items():
        scores[language] = OwnScore(
            base=untrained_score,
            shared=shared_scores[language],
            sovereign={region: by_language[language] for region, by_language in final_scores.items()},
        )
    return scores


def parse_lineage(shown: Mapping[str, Any], verified: Mapping[str, Any]) -> OwnLineage:
    """Return a model's lineage, given the JSON outputs of `lineage show` and `lineage verify`."""
    predicate = shown["statement"]["predicate"]
    coverage = verified["coverage"]

    updates_by_region: dict[str, int] = {}
    members_by_region: dict[str, tuple[str, ...]] = {}
    for span in predicate["rounds"]:
        for participant in span["roster"]:
            region = participant["region"]
            updates_by_region[region] = updates_by_region.get(region, 0) + participant["rounds"]
            members = members_by_region.get(region, ())
            if participant["member"] not in members:
                members_by_region[region] = (*members, participant["member"])

    label_by_id = {source["artifact_id"]: source["visibility"] for source in predicate["data"]}
    stages: list[LineageStage] = []
    for stage in predicate["stages"]:
        labels = [label_by_id[artifact_id] for artifact_id in stage["data"]]
        stages.append(msgspec.convert({**stage, "labels": labels}, LineageStage))

    return OwnLineage(
        signer=shown["signer"],
        signer_is=verified["signer_is"],
        run_id=predicate["base"]["run_id"],
        round=predicate["base"]["round"],
        state=predicate["base"]["state"],
        contributed=updates_by_region,
        members=members_by_region,
        stages=tuple(stages),
        records=coverage["records"],
        means=coverage["means"],
        is_base=coverage["weights"],
    )


def _build_model(
    settings: Settings, peer: PilotPeer, initial_weights: Path, commands: Commands, wrapper: Sequence[str]
) -> Model:
    """Run the commands that create, train, sign and verify the own model of the peer's region."""
    member = peer.member
    languages = tuple(member.region.jurisdictions)
    build_folder = settings.sovereign / peer.region / "build"
    recipe_file = settings.sovereign / peer.region / "recipe.toml"
    recipe_file.write_text(tomli_w.dumps(make_recipe(languages)), encoding="utf-8")

    new_options = {"--base": peer.state, "--data": member.own, "--member": member.name, "--jurisdiction": member.home}
    commands.run("build", "new", build_folder, *format_options(new_options))

    sign_options = {"--identity": peer.key, "--tier": "consortium"}
    run_options = {"--recipe": recipe_file, "--sandbox": settings.sandbox}
    output = commands.run("build", "run", build_folder, *format_options(run_options | sign_options), wrapper=wrapper)
    # The command prints more fields than the manifest has.
    fields = {name: output[name] for name in BuildManifest.__struct_encode_fields__ if name in output}
    manifest = msgspec.convert(fields, BuildManifest)

    digest = None
    lineage = None
    if manifest.result is not None:
        digest = manifest.result.digest
        if manifest.stages != manifest.accepted_stages:
            # A refused stage ends `build run` before it signs the model.
            commands.run("lineage", "sign", build_folder, *format_options(sign_options))
        verify_options = {"--state": peer.state, "--initial-weights": initial_weights, "--run-id": manifest.base.run_id}
        verified = commands.run("lineage", "verify", build_folder, *format_options(verify_options))
        shown = commands.run("lineage", "show", build_folder)
        lineage = parse_lineage(shown, verified)

    return Model(
        member=member.name,
        jurisdiction=member.home,
        build=str(build_folder),
        own=languages,
        digest=digest,
        stages=tuple(_summarize_stage(stage) for stage in manifest.stages),
        lineage=lineage,
        has_network=not wrapper,
    )


def _summarize_stage(stage: Stage) -> OwnStage:
    """Return what the report shows of a stage in a build's manifest."""
    return OwnStage(
        name=stage.name,
        method=stage.method,
        steps=stage.settings.steps,
        data=tuple(dataset.name for dataset in stage.data),
        label=strictest(dataset.label for dataset in stage.data),
        verdict=stage.verdict,
        reasons=stage.reasons,
        isolation=stage.isolation,
        loss=stage.final_loss,
        exposure_bits=max((score.exposure_bits for score in stage.evaluation.canaries), default=0.0),
        before={score.language: score.before for score in stage.evaluation.languages},
        after={score.language: score.after for score in stage.evaluation.languages},
        seconds=stage.finished - stage.started,
    )


def _describe_outcome(model: Model) -> str:
    """Return the progress message for a finished build."""
    first_stage = model.stages[0]
    last_stage = model.stages[-1]
    if last_stage.verdict == "refused":
        return f"the quality check refuses stage {last_stage.name}: {'; '.join(last_stage.reasons)}"
    change = fmean(last_stage.after[language] - first_stage.before[language] for language in model.own)
    return f"own model made in {len(model.stages)} stages, {change:+.3f} bits per byte in its own languages"

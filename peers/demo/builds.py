"""`tapestry demo --build`: every region makes its own model, with `build new`, `build run` and `lineage verify`.

By now every process of the shared rounds has ended, so the builds use only what is left: state folders, key files, and
the text that members kept. The training command runs in an empty network namespace if this machine lets an ordinary
user create one; the trainer that it starts is sandboxed anyway. A stage that the gate refuses ends the region's build,
not the pilot: the region's model is then the last accepted stage.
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

_OFFLINE = ("unshare", "--user", "--map-root-user", "--net")
"""Put before a command, these words start it in an empty network namespace."""
_AT_ONCE = 2


def has_namespaces() -> bool:
    """Whether this machine gives a process a network namespace of its own."""
    try:
        return subprocess.run([*_OFFLINE, "true"], capture_output=True, check=False).returncode == 0
    except OSError:
        return False


def make_models(
    settings: Settings, peers: Sequence[PilotPeer], state0: Path, say: Callable[[str], None]
) -> dict[str, Model]:
    """Models by region, from the state folders of those `peers` whose members have kept text. Raises TapestryError."""
    builders = {peer.region: peer for peer in peers if peer.member.own is not None}
    before = _OFFLINE if has_namespaces() else ()
    # Commands stop first, which frees the threads that wait for them.
    with ThreadPoolExecutor(_AT_ONCE) as threads, Commands() as commands:
        work = {
            threads.submit(_build, settings, peer, state0, commands, before): name for name, peer in builders.items()
        }
        for done in as_completed(work):
            try:
                say(f"{work[done]}: {_outcome(done.result())}")
            except TapestryError as error:
                raise TapestryError(f"{work[done]}'s own model: {error}") from None
    return {region: done.result() for done, region in work.items()}


def collect_own_scores(models: Mapping[str, Model], untrained: Mapping[str, float]) -> dict[str, OwnScore]:
    """By language, the scores that the builds measured, beside the untrained base's score."""
    shared = next(iter(models.values())).stages[0].before
    last = {region: model.accepted[-1].after for region, model in models.items() if model.accepted}
    return {
        language: OwnScore(
            base=base, shared=shared[language], sovereign={region: after[language] for region, after in last.items()}
        )
        for language, base in untrained.items()
    }


def parse_lineage(shown: Mapping[str, Any], verified: Mapping[str, Any]) -> OwnLineage:
    """One model's lineage, from the documents of `lineage show` and `lineage verify`."""
    said, coverage = shown["statement"]["predicate"], verified["coverage"]
    participants: dict[str, list[Any]] = {}
    for participant in (participant for span in said["rounds"] for participant in span["roster"]):
        participants.setdefault(participant["region"], []).append(participant)
    label = {source["artifact_id"]: source["visibility"] for source in said["data"]}
    stages = ({**stage, "labels": [label[each] for each in stage["data"]]} for stage in said["stages"])
    return OwnLineage(
        signer=shown["signer"],
        signer_is=verified["signer_is"],
        run_id=said["base"]["run_id"],
        round=said["base"]["round"],
        state=said["base"]["state"],
        contributed={
            region: sum(participant["rounds"] for participant in ours) for region, ours in participants.items()
        },
        members={
            region: tuple(dict.fromkeys(participant["member"] for participant in ours))
            for region, ours in participants.items()
        },
        stages=tuple(msgspec.convert(stage, LineageStage) for stage in stages),
        records=coverage["records"],
        means=coverage["means"],
        is_base=coverage["weights"],
    )


def _build(settings: Settings, peer: PilotPeer, state0: Path, commands: Commands, before: Sequence[str]) -> Model:
    member, languages = peer.member, tuple(peer.member.region.jurisdictions)
    build, recipe_file = (settings.sovereign / peer.region / name for name in ("build", "recipe.toml"))
    recipe_file.write_text(tomli_w.dumps(make_recipe(languages)), encoding="utf-8")
    place = {"--base": peer.state, "--data": member.own, "--member": member.name, "--jurisdiction": member.home}
    commands.run("build", "new", build, *format_options(place))
    signing = {"--identity": peer.key, "--tier": "consortium"}
    training = {"--recipe": recipe_file, "--sandbox": settings.sandbox}
    document = commands.run("build", "run", build, *format_options(training | signing), before=before)
    fields = {name: document[name] for name in BuildManifest.__struct_encode_fields__ if name in document}
    record, lineage = msgspec.convert(fields, BuildManifest), None  # the command prints more than its record
    if record.result is not None:
        if record.stages != record.accepted:  # a refusal ends the command before it signs
            commands.run("lineage", "sign", build, *format_options(signing))
        chain = {"--state": peer.state, "--initial-weights": state0, "--run-id": record.base.run_id}
        verified = commands.run("lineage", "verify", build, *format_options(chain))
        lineage = parse_lineage(commands.run("lineage", "show", build), verified)
    return Model(
        member=member.name,
        jurisdiction=member.home,
        build=str(build),
        own=languages,
        digest=record.result and record.result.digest,
        stages=tuple(map(_stage, record.stages)),
        lineage=lineage,
        has_network=not before,
    )


def _stage(stage: Stage) -> OwnStage:
    return OwnStage(
        name=stage.name,
        method=stage.method,
        steps=stage.settings.steps,
        data=tuple(used.name for used in stage.data),
        label=strictest(used.label for used in stage.data),
        verdict=stage.verdict,
        reasons=stage.reasons,
        isolation=stage.isolation,
        loss=stage.final_loss,
        exposure_bits=max((score.exposure_bits for score in stage.evaluation.canaries), default=0.0),
        before={score.language: score.before for score in stage.evaluation.languages},
        after={score.language: score.after for score in stage.evaluation.languages},
        seconds=stage.finished - stage.started,
    )


def _outcome(model: Model) -> str:
    first, last = model.stages[0], model.stages[-1]
    if last.verdict == "refused":
        return f"the gate refuses stage {last.name}: {'; '.join(last.reasons)}"
    change = fmean(last.after[language] - first.before[language] for language in model.own)
    return f"own model made in {len(model.stages)} stages, {change:+.3f} bits per byte in its own languages"

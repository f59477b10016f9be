"""Writes the model card (README.md) of a member's own model from the build's manifest, without any I/O.

The card leaves out the names of data sets that are not open, so that publishing the model does not reveal its sources.
It reports the scores of the last stage's quality check, which `quality_check.py` explains.
"""

from collections.abc import Sequence

from peers.models.card import origin_front_matter, origin_line
from peers.tools.build.manifest import BuildManifest, Stage, format_trained
from peers.tools.build.quality_check import worst_retention
from peers.tools.build.scores import Evaluation, TaskScore
from peers.tools.lineage.notices import with_withdrawals
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import join_all, restrictions_of

_STAGE_TITLES = {"cpt": "continued pre-training", "sft": "instruction tuning", "dpo": "preference alignment (DPO)"}
_HIDDEN_NAME = "(not named)"
_INTENDED_USE = (
    "For the member and whom it gives the model to, within what binds it above. The figures above are all that was "
    "measured: nothing was tested of truth, safety, bias or other languages. Canaries show whether the model memorises "
    "text that appears in the data as they do, not that nothing can be extracted. The manifest, `build.json`, is the "
    "member's own statement; what others can check of it are the Shared Base and the digests."
)


def model_card(manifest: BuildManifest, name: str) -> str:
    """Return the card as Markdown, with the front matter that model libraries read."""
    stages = manifest.accepted_stages
    evaluation = stages[-1].evaluation
    languages = sorted({score.language for score in evaluation.languages if score.is_own})
    owner = f" of {manifest.member}" if manifest.member else ""
    lines = [
        "---",
        "library_name: transformers",
        "pipeline_tag: text-generation",
        *origin_front_matter(manifest.base.origin),
        f"language: [{', '.join(languages)}]",
        "tags: [tapestry, sovereign-model]",
        "---",
        "",
        f"# {name}",
        "",
        f"A Sovereign Model{owner}: a member's own derivative of a Shared Base, made on its own machine.",
        "",
        *_origin_section(manifest),
        *_data_section(stages),
        *_evaluation_section(evaluation),
        "## Intended use and limits",
        "",
        _INTENDED_USE,
        "",
    ]
    return with_withdrawals("\n".join(lines), manifest.withdrawals)


def _origin_section(manifest: BuildManifest) -> list[str]:
    base = manifest.base
    lines = [
        "## Where it comes from",
        "",
        f"- Shared Base of round {base.round} of run `{base.run_id}`, state `{base.state}`, "
        f"commit record `{base.record or 'the charter itself'}`; verified from the charter on.",
    ]
    if base.origin:
        lines.append(origin_line(base.origin, base.licence, base.frozen))
    if base.frozen:
        lines.append("- The run's adapter was merged into the frozen weights.")
    lines += [_stage_line(stage) for stage in manifest.accepted_stages]
    for rebased, stages in manifest.earlier_bases:
        subject = format_trained(stages).capitalize()
        lines.append(f"- {subject} on the base of round {rebased.base.round} and re-applied to this one.")
    return [*lines, f"- Made by tapestry-swarm {manifest.code}.", ""]


def _stage_line(stage: Stage) -> str:
    trained_part = "a LoRA adapter" if stage.method == "lora" else "all weights"
    return (
        f"- Stage {stage.number}, {_STAGE_TITLES[stage.name]}: {trained_part}, {stage.settings.steps} steps, isolation "
        f"`{stage.isolation}`, weights `{stage.result}`."
    )


def _data_section(stages: Sequence[Stage]) -> list[str]:
    datasets = {(dataset.name, dataset.digest): dataset for stage in stages for dataset in stage.data}
    licences = sorted({dataset.licence for dataset in datasets.values()})
    restrictions = join_all(restrictions_of(dataset, "none") for dataset in datasets.values())
    if restrictions.residency is None:
        residency = "everywhere"
    else:
        residency = ", ".join(sorted(restrictions.residency)) or "nowhere"
    return [
        "## Data",
        "",
        "| stage | data set | label | licence | residency | files | bytes | BLAKE3 |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
        *(_data_row(stage, dataset) for stage in stages for dataset in stage.data),
        "",
        f"What binds the model, joined from its data: label {restrictions.label}, residency {residency}, "
        f"licences {', '.join(licences)}.",
        "",
    ]


def _data_row(stage: Stage, dataset: DataUsed) -> str:
    is_open = dataset.label is Label.OPEN
    name = _cell(dataset.name) if is_open else _HIDDEN_NAME
    digest = dataset.digest if is_open else "(not given)"
    return (
        f"| {stage.number}-{stage.name} | {name} | {dataset.label} | {_cell(dataset.licence)} | {dataset.residency} | "
        f"{dataset.files} | {dataset.bytes} | {digest} |"
    )


def _language_table(evaluation: Evaluation) -> list[str]:
    if not evaluation.languages:
        return []
    language_rows = [
        f"| {score.language} | {'yes' if score.is_own else 'no'} | {score.base:.3f} | {score.after:.3f} |"
        for score in evaluation.languages
    ]
    return [
        "Held-out bits per byte; lower is better.",
        "",
        "| language | trained on | Shared Base | this model |",
        "| --- | --- | --- | --- |",
        *language_rows,
        "",
    ]


def _held_out_lines(evaluation: Evaluation) -> list[str]:
    score = evaluation.held_out
    if score is None:
        return []
    return [
        f"On {score.scored_bytes:,} bytes of the member's own text that it has held out from training, this model "
        f"needs {score.after:.3f} bits per byte, and the Shared Base {score.base:.3f}; lower is better.",
        "",
    ]


def _evaluation_section(evaluation: Evaluation) -> list[str]:
    loss_ratio = worst_retention(evaluation)
    retention = "not measured, because the member had no held-out text in another language"
    if loss_ratio is not None:
        retention = f"in languages it was not trained on it needs at most {loss_ratio:.3f} times the base's bits"
    highest_exposure_bits = max(score.exposure_bits for score in evaluation.canaries)
    return [
        "## Evaluation",
        "",
        *_held_out_lines(evaluation),
        *_language_table(evaluation),
        f"What it has kept of the Shared Base: {retention}.",
        "",
        *_task_table(evaluation.tasks),
        f"Memorisation: {len(evaluation.canaries)} random secrets were planted in the training data; the highest "
        f"exposure is {highest_exposure_bits:.1f} bits (1.4 is chance on average). "
        "Those secrets are random digits and mean nothing.",
        "",
    ]


def _task_table(scores: Sequence[TaskScore]) -> list[str]:
    if not scores:
        return []
    return [
        "The member's tasks, by lm-evaluation-harness; ± is one standard error.",
        "",
        "| task | metric | examples | Shared Base | this model |",
        "| --- | --- | --- | --- | --- |",
        *map(_task_row, scores),
        "",
    ]


def _task_row(score: TaskScore) -> str:
    name = _cell(score.name) if score.is_open else _HIDDEN_NAME
    direction = "higher" if score.higher_is_better else "lower"
    error = "" if score.stderr is None else f" ± {score.stderr:.3f}"
    return (
        f"| {name} | {_cell(score.metric)}, {direction} is better "
        f"| {score.examples} | {score.base:.3f} | {score.after:.3f}{error} |"
    )


def _cell(text: str) -> str:
    """Replace the character that would end a cell of a Markdown table."""
    return text.replace("|", "/")

"""Plans the scores on a member's evaluation data for one start of its peer, and tells the member about them."""

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from peers.data.choice import DataSelection
from peers.data.evaluation import MAX_SETS, EvaluationPlan, ScoredData, group_sets, is_usable_in
from peers.data.fingerprint import path_text
from peers.running.options import PeerOptions
from peers.running.screen import Screen
from swarm.charter import passport as passports
from swarm.charter.countries import code_of
from swarm.errors import PolicyError
from swarm.node.lifecycle.config import NodeConfig
from swarm.sovereignty.files.data_folder import LeftOut
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.withdrawn import read_withdrawn
from swarm.text.escaping import printable

NO_SCORE_UNDER_DP = (
    "under differential privacy, this peer shows no loss on its training text. To get a score, add text that needs no "
    'such protection as a data set with uses = ["evaluation"], or give --exam'
)


def split_withdrawn_exams(options: PeerOptions) -> tuple[list[Path], list[Path]]:
    """Return the paths of `--exam` that remain, and the withdrawn ones. A service must start without those files."""
    if not options.exam:
        return [], []
    withdrawn_paths = {path for data in read_withdrawn(options.folder) for path in data.paths}
    withdrawn = [path for path in options.exam if path_text(path.parent.resolve() / path.name) in withdrawn_paths]
    return [path for path in options.exam if path not in withdrawn], withdrawn


def without_foreign_data(selection: DataSelection, node: NodeConfig) -> DataSelection:
    """Leave out the evaluation data that must stay in another country. The node itself checks all other data.

    Raises:
        PolicyError: An exam must stay in another country.
    """
    if selection.evaluated == selection.held_out:
        return selection
    country = _country_of(node, selection)
    location = f"this peer is in {country}" if country else "no --jurisdiction says where this peer is"

    def explain(file: LabelledFile) -> str:
        return f"its data set {file.dataset.name} stays in {file.dataset.residency}, and {location}"

    for exam in selection.exams:
        if not is_usable_in(exam.dataset, country):
            raise PolicyError(f"--exam {exam.path}: {explain(exam)}", Reason.OUTSIDE_RESIDENCY)

    usable: list[LabelledFile] = []
    left_out = list(selection.left_out)
    for file in selection.scored_without_votes:
        if is_usable_in(file.dataset, country):
            usable.append(file)
        else:
            left_out.append(LeftOut(file.path, explain(file)))
    unnamed = tuple(file for file in selection.unnamed_exams if is_usable_in(file.dataset, country))
    return replace(selection, scored_without_votes=tuple(usable), unnamed_exams=unnamed, left_out=tuple(left_out))


def _country_of(node: NodeConfig, selection: DataSelection) -> str:
    """Return the code of the peer's country, or "" if only the charter can tell it."""
    if node.passport is not None:
        return passports.read(Path(node.passport)).payload.jurisdiction
    if node.jurisdiction:
        residencies = [dataset.residency for dataset in selection.rules.datasets]
        return code_of(node.jurisdiction, "--jurisdiction", residencies)
    return ""


def plan_evaluation(
    selection: DataSelection, exams: Mapping[LabelledFile, ScoredData], exam_every: int | None, screen: Screen
) -> EvaluationPlan:
    """Return what the trainer is to score, and show the name of each exam's score.

    Args:
        selection: The files that remain after withdrawals.
        exams: All exams in the data folder, so that the withdrawal of one renames no other.
    """
    sets = group_sets(selection.evaluation_text, selection.rules.datasets)
    if len(sets) > MAX_SETS:
        omitted = ", ".join(scored.name for scored in sets[MAX_SETS:])
        screen.warn([f"only the policy's first {MAX_SETS} data sets for evaluation get a score, and not {omitted}"])
    for file in selection.exams:
        screen.print(printable(f'the exam {file.path} is scored as "{exams[file].name}"'))

    return EvaluationPlan(
        folder=os.fsencode(selection.folder.absolute()),
        sets=tuple(sets[:MAX_SETS]),
        exams=tuple(exams[file] for file in selection.exams),
        exam_every=exam_every,
    )

"""Measures of a Shared Base's quality: members' votes from the record, and scores on the signer's held-out text.

The votes are part of the chain, so a verifier counts them again. The signer's scores rest on the signer's word alone.
Only data whose policy labels it for evaluation, and neither for training nor as private, is scored: 64 KiB per
language.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from peers.data.accounting import Accounting, accounting_of
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, as_text_files
from peers.provenance.statement import Measure
from swarm.chain.quality import tally_of
from swarm.chain.run import Run
from swarm.charter.manifest import NoFloor
from swarm.errors import DataError, LineageError, UsageError
from swarm.net import wire
from swarm.sovereignty.files.labelling import LabelledFile, survey
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import Dataset, find_policy, read_policy
from swarm.sovereignty.uses import Privacy, Use
from swarm.sync.folder import VerifiedRound
from swarm.vector.grid import Readable

ACCEPTING = "members that accepted it on held-out data of their own"
REJECTING = "members that rejected it on held-out data of their own"
CHANGE = "change of the held-out loss, median of what members told"
_VOTED = (ACCEPTING, REJECTING, CHANGE)


def vote_measures(run: Run, steps: Sequence[VerifiedRound]) -> tuple[Measure, ...]:
    """Members' votes on the base that these rounds lead to; empty if the charter asks for none."""
    taken = next((step.decided for step in reversed(steps) if not step.decided.value.keeps_base), None)
    if taken is None or not taken.value.candidate:
        return ()
    value, then = taken.value, run.under(taken.rules or run.genesis.rules)
    if isinstance(then.charter.quality, NoFloor):
        return ()
    votes = tally_of(then, taken.roster, value.quality, base=value.base_digest, candidate=value.candidate)
    told = [wire.unseal(sealed, wire.QualityVote).change_percent for sealed in value.quality]
    changes = [change for change in told if change is not None]
    found = [
        Measure(name=ACCEPTING, value=float(votes.accepting)),
        Measure(name=REJECTING, value=float(votes.rejecting)),
    ]
    return (*found, Measure(name=CHANGE, value=float(median(changes)), unit="per cent")) if changes else tuple(found)


def check_vote_measures(run: Run, steps: Sequence[VerifiedRound], evaluation: Sequence[Measure]) -> None:
    """Checks that a statement reports the votes in the record. Raises LineageError."""
    if tuple(measure for measure in evaluation if measure.name in _VOTED) != vote_measures(run, steps):
        raise LineageError("members' votes on the base in the statement are not those of the commit record")


def find_held_out_files(data: Path, policy: Path | None) -> tuple[Sequence[LabelledFile], Accounting]:
    """The files of a labelled data folder that a base is scored on, and the others.

    Raises:
        UsageError: the folder or policy is missing, or has nothing to score on.
        DataError, PolicyError, UnlabelledDataError: data or policy cannot be used.
    """
    found = survey(data, read_policy(find_policy(data, policy)))
    files = [file for file in found.labelled if _is_for_this(file.dataset)]
    if not files:
        raise UsageError(f"{data} has no data for evaluation alone: nothing to score on")
    return files, accounting_of(data, found, files, "is private, protected, or not for evaluation alone")


def score_held_out(
    run: Run, base_N: Readable, folder: Path, *, state: Path, files: Sequence[LabelledFile], remarks: Remarks
) -> tuple[Measure, ...]:
    """Bits per byte of a base on the files of `find_held_out_files`, by language. The answers of conversations count apart.

    Args:
        folder: a model folder of the run, for the tokenizer and the adopted buffers.
        state: a state folder, for the frozen weights of an adapter run.

    Raises:
        UsageError: the run's members bring the model.
        DataError: a file cannot be read.
        ModelError: the tokenizer is not that of the run, or the frozen weights are missing.
    """
    from peers.data.shards.chat_files import has_conversations
    from peers.models.chat_scoring import bits_per_answer_byte, first_answers
    from peers.models.lora.adapter_folder import load_adapted_base
    from peers.models.lora.frozen_sources import frozen_of
    from peers.models.reading import read_as
    from peers.models.weights import buffers_in, model_from_base

    if not run.charter.model.config_json:
        raise UsageError("this run's members bring the model themselves: nobody here can score it")
    if run.charter.model.is_adapter:
        model = load_adapted_base(run.charter.model, base_N, frozen_of(state, run.charter.model), folder)
    else:
        buffers = buffers_in(folder) if run.charter.model.files_digest else {}
        model = model_from_base(run.charter.model.config_json, base_N, buffers)
    tokenizer = str(folder) if run.charter.model.tokenizer_digest else ""
    reading = read_as(run.charter.model, model.config, tokenizer, bos=run.charter.training.bos)
    length, bits = run.charter.training.sequence_length, dict[str, float]()
    with TemporaryDirectory() as scratch:
        for language in sorted({file.dataset.language for file in files}):
            sources = [DataFile.of(file) for file in files if file.dataset.language == language]
            chats = list(filter(has_conversations, sources))
            if texts := [source for source in sources if source not in chats]:
                scorer = reading.scorer(as_text_files(texts, Path(scratch), remarks), length)
                bits[f"held-out {language}"] = math.nan if scorer is None else scorer(model)
            if chats:
                pieces = first_answers(chats, reading, length, remarks)
                if not pieces:
                    raise DataError(f"no held-out conversation in {language!r} has an answer within {length:,} tokens")
                total = sum(bits_per_answer_byte(model, each) * each.size_bytes for each in pieces)
                bits[f"held-out answers {language}"] = total / sum(each.size_bytes for each in pieces)
    if broken := [name for name, value in bits.items() if not math.isfinite(value)]:
        raise DataError(f"the model gives no finite score on {broken[0]!r}")
    return tuple(Measure(name=name, value=value, unit="bits per byte") for name, value in bits.items())


def _is_for_this(dataset: Dataset) -> bool:
    is_held_out = Use.EVALUATION in dataset.uses and Use.SHARED_BASE not in dataset.uses
    return is_held_out and dataset.label is not Label.PRIVATE and dataset.privacy is Privacy.LICENCE

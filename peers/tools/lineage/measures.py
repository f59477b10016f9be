"""Computes the measures of a Shared Base's quality that a lineage statement reports.

There are two kinds. The members' quality votes are part of the commit records, so a verifier counts them again. The
scores on the signer's own held-out text are only the signer's claim. They use up to 64 KiB for each language, and only
data that the policy labels for evaluation, not for training, and not as private.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from peers.data.accounting import Accounting, accounting_of
from peers.data.gather import DataFile, as_text_files
from peers.documents.remarks import Remarks
from peers.provenance.statement import Measure
from swarm.chain.quality import tally_of
from swarm.chain.records import Decided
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
_VOTE_MEASURES = (ACCEPTING, REJECTING, CHANGE)
"""The names of the measures that come from votes. Signed statements contain these texts, so they must not change."""


def vote_measures(run: Run, verified_rounds: Sequence[VerifiedRound]) -> tuple[Measure, ...]:
    """Count the members' votes on the base that these rounds lead to. Returns nothing if the charter asks for none."""
    decided = _last_change(verified_rounds)
    if decided is None or not decided.value.candidate:
        return ()
    value = decided.value
    run_then = run.under(decided.rules or run.genesis.rules)  # the run with the charter of that round
    # `NoFloor` is the setting under which members do not vote on quality.
    if isinstance(run_then.charter.quality, NoFloor):
        return ()

    tally = tally_of(run_then, decided.roster, value.quality, base=value.base_digest, candidate=value.candidate)
    measures = [
        Measure(name=ACCEPTING, value=float(tally.accepting)),
        Measure(name=REJECTING, value=float(tally.rejecting)),
    ]
    votes = [wire.unseal(signed, wire.QualityVote) for signed in value.quality]
    changes = [vote.change_percent for vote in votes if vote.change_percent is not None]
    if changes:
        measures.append(Measure(name=CHANGE, value=float(median(changes)), unit="per cent"))
    return tuple(measures)


def _last_change(verified_rounds: Sequence[VerifiedRound]) -> Decided | None:
    """Return the last round that changed the Shared Base."""
    for verified in reversed(verified_rounds):
        if not verified.decided.value.keeps_base:
            return verified.decided
    return None


def check_vote_measures(run: Run, verified_rounds: Sequence[VerifiedRound], evaluation: Sequence[Measure]) -> None:
    """Check that a statement reports exactly the votes in the commit record. Raises LineageError."""
    claimed = tuple(measure for measure in evaluation if measure.name in _VOTE_MEASURES)
    if claimed != vote_measures(run, verified_rounds):
        raise LineageError("members' votes on the base in the statement are not those of the commit record")


def find_held_out_files(data: Path, policy: Path | None) -> tuple[Sequence[LabelledFile], Accounting]:
    """Return the files of a labelled folder that a base may be scored on, and an account of the other files.

    Raises:
        UsageError: the folder or policy is missing, or has nothing to score on.
        DataError, PolicyError, UnlabelledDataError: data or policy cannot be used.
    """
    all_files = survey(data, read_policy(find_policy(data, policy)))
    files = [file for file in all_files.labelled if _may_be_scored(file.dataset)]
    if not files:
        raise UsageError(f"{data} has no data for evaluation alone: nothing to score on")
    return files, accounting_of(data, all_files, files, "is private, protected, or not for evaluation alone")


def score_held_out(
    run: Run, base_N: Readable, folder: Path, *, state: Path, files: Sequence[LabelledFile], remarks: Remarks
) -> tuple[Measure, ...]:
    """Measure a base's bits per byte in each language, separately for plain text and for answers in conversations.

    Args:
        folder: a model folder of the run, for the tokenizer and the adopted buffers.
        state: a state folder, for the frozen weights of an adapter run.
        files: the result of `find_held_out_files`.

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

    spec = run.charter.model
    if not spec.config_json:
        raise UsageError("this run's members bring the model themselves: nobody here can score it")
    if spec.is_adapter:
        model = load_adapted_base(spec, base_N, frozen_of(state, spec), folder)
    else:
        buffers = buffers_in(folder) if spec.files_digest else {}
        model = model_from_base(spec.config_json, base_N, buffers)
    tokenizer = str(folder) if spec.tokenizer_digest else ""
    reading = read_as(spec, model.config, tokenizer, bos=run.charter.training.bos)
    length = run.charter.training.sequence_length

    bits: dict[str, float] = {}
    with TemporaryDirectory() as scratch:
        for language in sorted({file.dataset.language for file in files}):
            sources = [DataFile.of(file) for file in files if file.dataset.language == language]
            chats = [source for source in sources if has_conversations(source)]
            texts = [source for source in sources if source not in chats]
            if texts:
                scorer = reading.scorer(as_text_files(texts, Path(scratch), remarks), length)
                bits[f"held-out {language}"] = math.nan if scorer is None else scorer(model)
            if chats:
                answers = first_answers(chats, reading, length, remarks)
                if not answers:
                    raise DataError(f"no held-out conversation in {language!r} has an answer within {length:,} tokens")
                total_bits = sum(bits_per_answer_byte(model, part) * part.size_bytes for part in answers)
                total_bytes = sum(part.size_bytes for part in answers)
                bits[f"held-out answers {language}"] = total_bits / total_bytes

    for name, value in bits.items():
        if not math.isfinite(value):
            raise DataError(f"the model gives no finite score on {name!r}")
    return tuple(Measure(name=name, value=value, unit="bits per byte") for name, value in bits.items())


def _may_be_scored(dataset: Dataset) -> bool:
    is_held_out = Use.EVALUATION in dataset.uses and Use.SHARED_BASE not in dataset.uses
    # `Privacy.LICENCE` is the lowest tier: the data needs neither differential privacy nor secure aggregation.
    return is_held_out and dataset.label is not Label.PRIVATE and dataset.privacy is Privacy.LICENCE

"""Writes a verified Shared Base as a folder for transformers, peft or llama.cpp.

`tapestry export` does this on request, and a peer does it when its run ends. The folder is built under another name and
renamed at the end, so it is either complete or absent. `local_export.py` does the same for a build or a model folder.

An *adapter run* trains only a LoRA adapter for a frozen model. The format `peft` writes that adapter alone, and the
other formats merge it into the frozen weights.
"""

import errno
import os
import re
import shutil
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from peers.data.portable_tokenizer import make_pinned_tokenizer_portable
from peers.machine.scratch import hidden_beside
from peers.models.card import CHARTER_COPY, model_card
from peers.models.files import CARD_NAME, put_licences
from peers.terminal.figures import format_size
from peers.tools.lineage.base import VerifiedBase, put_byte_tokenizer, verify_base, write_loadable
from peers.tools.lineage.notices import markdown_section, with_withdrawals
from peers.tools.lineage.weights import holds_base, write_model
from peers.tools.lineage.withdrawal_evidence import write_evidence
from swarm.chain.run import Run
from swarm.charter.model import Dtype
from swarm.errors import ModelError, StateError, TapestryError
from swarm.events import PeerScores
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.platform.files import rename_path
from swarm.sovereignty.auditing.stored_heads import owner_of
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.withdrawn import count_withdrawals
from swarm.storage.best_round import read_best_round, read_scoreboard_with
from swarm.storage.disk import free_bytes, read_file, sync_folder
from swarm.storage.scores import read_scores
from swarm.storage.shared_base import FINAL, set_aside
from swarm.text.escaping import shell_word

_DISK_FULL_MESSAGES = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)))
_MAX_NAME_CHARACTERS = 48


@dataclass(frozen=True, kw_only=True)
class Export:
    """A requested export: its destination, format and dtype."""

    out: Path
    form: str
    """`hf`, `gguf` or `peft`."""
    dtype: str
    """`original` or `float32`."""

    def dtype_of(self, run: Run) -> Dtype:
        """Return the dtype of the exported weights. An adapter alone is always float32."""
        if self.dtype == "original" and self.form != "peft":
            return run.charter.model.dtype
        return "float32"

    def check(self, run: Run) -> None:
        """Check that the export is possible.

        Raises:
            ModelError: the run's model cannot be written in this format.
            StateError: its weights do not fit on the disk.
        """
        model = run.charter.model
        if self.form == "peft" and not model.is_adapter:
            raise ModelError("this run trains all weights, so it has no adapter: leave --format out")
        is_merged = model.is_adapter and self.form != "peft"
        parameters = model.adapter.frozen_parameters if is_merged else model.parameters
        bytes_per_parameter = 4 if self.dtype_of(run) == "float32" else 2
        needed_bytes = parameters * bytes_per_parameter

        if self.form == "gguf":
            from peers.tools.export.gguf_model import read_config

            if not model.config_json:
                raise ModelError("this run's members bring the model themselves, so it has no GGUF: leave --format out")
            read_config(model.config_json)  # refuses what llama.cpp would compute differently
            needed_bytes *= 2  # the GGUF is made from a folder for transformers
        self.require_space(needed_bytes)

    def require_space(self, needed_bytes: int) -> None:
        """Check that the destination's disk has this much free space. Raises StateError."""
        available_bytes = free_bytes(self.out.parent)
        if available_bytes < needed_bytes:
            raise self._disk_full_error(
                f"it needs {format_size(needed_bytes)} of disk space, and {format_size(available_bytes)} are free"
            )

    def write(self, verified: VerifiedBase, scratch: Path, report: Callable[[str], None]) -> list[str]:
        """Build the folder in `scratch`, which must be on the same disk, move it to `out`, and return warnings."""
        run = verified.run
        folder = scratch / "hf"
        report(f"writing the model of round {verified.position.round}")
        warnings: list[str] = []
        if self.form == "peft":
            from peers.tools.export.frozen_reference import name_frozen_model

            write_model(run, verified.base_N, verified.state, folder)
            put_byte_tokenizer(run, folder)
            warnings = name_frozen_model(folder, run, verified.state)
        else:
            write_loadable(verified, folder, self.dtype_of(run), report)
        make_pinned_tokenizer_portable(folder)
        scoreboard = _scores_for_card(verified)
        card = model_card(run, verified.position, self.dtype_of(run), scoreboard, is_adapter=self.form == "peft")
        (folder / CARD_NAME).write_text(with_withdrawals(card, verified.withdrawals), encoding="utf-8")
        shutil.copyfile(verified.state / CHARTER_NAME, folder / CHARTER_COPY)

        if self.form == "gguf":
            suffix = f"-round-{verified.position.round}"
            warnings = convert_to_gguf(folder, scratch / "gguf", run.charter.run.name, report, suffix=suffix)
            folder = scratch / "gguf"
        if verified.evidence is not None:
            write_evidence(folder, verified.evidence, verified.leaves)
        self.move_into_place(folder)
        return warnings

    def move_into_place(self, folder: Path) -> None:
        """Flush a finished folder that has its card, and rename it to `out`."""
        for path in folder.glob("*.safetensors"):
            shutil.copymode(folder / CARD_NAME, path)  # safetensors writes for the owner alone, whatever the umask
        sync_folder(folder)
        rename_path(folder, self.out)

    @contextmanager
    def disk_errors(self) -> Generator[None]:
        """Turn the errors of a full or unwritable disk into a StateError with the remedy."""
        try:
            yield
        except Exception as error:
            # safetensors has its own error type and tokenizers raises a bare Exception, so only the text has the cause.
            for message in _DISK_FULL_MESSAGES:
                if message in str(error):
                    raise self._disk_full_error(message.lower()) from None
            if isinstance(error, OSError) and Path(error.filename or "").name == f".{self.out.name}.new":
                raise StateError(f"cannot write {self.out} ({error.strerror}): give another --out") from None
            raise

    def _disk_full_error(self, cause: str) -> StateError:
        return StateError(f"cannot write {self.out} ({cause}): make room, or give an --out on another disk")


def _scores_for_card(verified: VerifiedBase) -> list[PeerScores]:
    """Return the scoreboard without reports from before a withdrawal, which a stopped peer has not taken back yet."""
    state = verified.state
    entries = read_scoreboard_with(state, read_best_round(state))
    withdrawals_when_scored = max((series.withdrawals for series in read_scores(state)), default=0)
    if entries and withdrawals_when_scored < count_withdrawals(state):
        own_peer = owner_of(state / LEDGER_NAME)
        entries = [entry for entry in entries if entry.peer != own_peer]

    def is_outdated(entry: PeerScores) -> bool:
        newest_round = max(score.round for score in entry.scores)
        of_member = [assessed for assessed in verified.withdrawals if assessed.withdrawal.member == entry.member]
        return any(not assessed.stated_in or newest_round < assessed.stated_in for assessed in of_member)

    return [entry for entry in entries if not is_outdated(entry)]


def convert_to_gguf(
    model_folder: Path,
    out: Path,
    name: str,
    report: Callable[[str], None],
    *,
    suffix: str = "",
    is_private: bool = False,
) -> list[str]:
    """Create the folder `out`, with the model as GGUF, its Modelfile, its card and its licences. Return warnings.

    Args:
        name: the model's display name, from which the file gets its own.
        suffix: the end of the file's name, before ".gguf".
    """
    from peers.tools.export.gguf_file import write_gguf
    from peers.tools.export.modelfile import write_modelfile

    report("converting the model to GGUF")
    stem = re.sub(r"\W+", "-", name)[:_MAX_NAME_CHARACTERS].strip("-") or "model"
    gguf_file = out / f"{stem}{suffix}.gguf"
    out.mkdir()
    summary = write_gguf(model_folder, gguf_file, name=name, is_private=is_private)
    shutil.copyfile(model_folder / CARD_NAME, out / CARD_NAME)
    put_licences(model_folder, out)
    return write_modelfile(model_folder, gguf_file, summary)


def export_final(state: Path, report: Callable[[str], None]) -> Path:
    """Verify the newest base of a state folder, export it inside that folder, and return the export's path.

    An adapter is written alone, as with `--format peft`.

    Raises:
        StateError: the model cannot be written; the message has the command that tries again.
    """
    export = Export(out=state / FINAL, form="hf", dtype="original")
    try:
        with export.disk_errors(), hidden_beside(export.out, "tapestry export") as scratch:
            report("verifying the run's records and the model, from the charter on")
            verified = verify_base(state, None)
            if verified.run.charter.model.is_adapter:  # a node may lack the frozen weights, or the space for a merge
                export = replace(export, form="peft")
            if not _is_current(export.out, verified):
                export.check(verified.run)
                set_aside(export.out)
                export.write(verified, scratch, report)
    except TapestryError as error:
        command = f"tapestry export {shell_word(state)} --out DIR"
        raise StateError(f"the run has ended, and `{command}` must write its model: {error}") from None
    return export.out


def _is_current(folder: Path, verified: VerifiedBase) -> bool:
    """Return whether an earlier export has this base, and a card that lists the data which has been withdrawn since."""
    if not folder.exists() or not holds_base(folder, verified.run, verified.base_N, verified.state):
        return False
    return markdown_section(verified.withdrawals).encode() in (read_file(folder / CARD_NAME) or b"")

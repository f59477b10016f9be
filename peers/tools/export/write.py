"""Writes a verified Shared Base as a folder for transformers, peft or llama.cpp, whole or not at all."""

import errno
import os
import re
import shutil
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from peers.machine.scratch import hidden_beside
from peers.models.card import CHARTER_COPY, model_card
from peers.models.files import CARD_NAME, put_licences
from peers.terminal.figures import format_size
from peers.tools.lineage.base import VerifiedBase, put_byte_tokenizer, verify_base, write_loadable
from peers.tools.lineage.weights import holds_base, write_model
from swarm.chain.run import Run
from swarm.charter.model import Dtype
from swarm.errors import ModelError, StateError, TapestryError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.disk import free_bytes, sync_folder
from swarm.storage.shared_base import set_aside
from swarm.text.escaping import shell_word

_NO_ROOM = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)))
_NAME_CHARACTERS = 48
FINAL = "final-model"


@dataclass(frozen=True, kw_only=True)
class Export:
    """The folder that the user asks for."""

    out: Path
    form: str
    """`hf`, `gguf` or `peft`."""
    dtype: str
    """`original` or `float32`."""

    def dtype_of(self, run: Run) -> Dtype:
        return run.charter.model.dtype if self.dtype == "original" and self.form != "peft" else "float32"

    def check(self, run: Run) -> None:
        """Raises ModelError if the run's model has no such form, and StateError if its weights cannot fit the disk."""
        model = run.charter.model
        if self.form == "peft" and not model.is_adapter:
            raise ModelError("this run trains all weights, so it has no adapter: leave --format out")
        is_merged = model.is_adapter and self.form != "peft"
        parameters = model.adapter.frozen_parameters if is_merged else model.parameters
        needed_bytes = parameters * (4 if self.dtype_of(run) == "float32" else 2)
        if self.form == "gguf":
            from peers.tools.export.gguf_model import read_config

            if not model.config_json:
                raise ModelError("this run's members bring the model themselves, so it has no GGUF: leave --format out")
            read_config(model.config_json)  # refuses what llama.cpp would compute differently
            needed_bytes *= 2  # the GGUF is made from a folder for transformers
        if (free := free_bytes(self.out.parent)) < needed_bytes:
            raise self._no_room(f"it needs {format_size(needed_bytes)} of disk space, and {format_size(free)} are free")

    def write(self, verified: VerifiedBase, scratch: Path, say: Callable[[str], None]) -> None:
        """Makes the folder in `scratch`, which is on the same disk, and then gives it its name."""
        run, folder = verified.run, scratch / "hf"
        say(f"writing the model of round {verified.mark.round}")
        if self.form == "peft":
            write_model(run, verified.base_N, verified.state, folder)
            put_byte_tokenizer(run, folder)
        else:
            write_loadable(verified, folder, self.dtype_of(run), say)
        card = model_card(run, verified.mark, self.dtype_of(run), is_adapter=self.form == "peft")
        (folder / CARD_NAME).write_text(card, encoding="utf-8")
        shutil.copyfile(verified.state / CHARTER_NAME, folder / CHARTER_COPY)
        if self.form == "gguf":
            from peers.tools.export.gguf_file import write_gguf

            say("converting the model to GGUF")
            model, folder, name = folder, scratch / "gguf", run.charter.run.name
            plain = re.sub(r"\W+", "-", name)[:_NAME_CHARACTERS].strip("-") or "model"
            folder.mkdir()
            write_gguf(model, folder / f"{plain}-round-{verified.mark.round}.gguf", name=name)
            shutil.copyfile(model / CARD_NAME, folder / CARD_NAME)
            put_licences(model, folder)
        for path in folder.glob("*.safetensors"):
            shutil.copymode(folder / CARD_NAME, path)  # safetensors writes for the owner alone, whatever the umask
        sync_folder(folder)
        folder.rename(self.out)

    @contextmanager
    def disk_errors(self) -> Generator[None]:
        """Turns a disk that refuses into a StateError with the remedy."""
        try:
            yield
        except Exception as error:
            # safetensors has its own error type and tokenizers raises a bare Exception: only the text tells the cause
            cause = next((text for text in _NO_ROOM if text in str(error)), None)
            if cause is not None:
                raise self._no_room(cause.lower()) from None
            if isinstance(error, OSError) and Path(error.filename or "").name == f".{self.out.name}.new":
                raise StateError(f"cannot write {self.out} ({error.strerror}): give another --out") from None
            raise

    def _no_room(self, cause: str) -> StateError:
        return StateError(f"cannot write {self.out} ({cause}): make room, or give an --out on another disk")


def export_final(state: Path, say: Callable[[str], None]) -> Path:
    """Verifies the newest base of a state folder, and writes it as `tapestry export` does. Returns the folder.

    An adapter is written alone, as with `--format peft`.

    Raises:
        StateError: it cannot be written; the message has the line that tries again.
    """
    wanted = Export(out=state / FINAL, form="hf", dtype="original")
    try:
        with wanted.disk_errors(), hidden_beside(wanted.out, "tapestry export") as scratch:
            say("verifying the run's records and the model, from the charter on")
            verified = verify_base(state, None)
            if verified.run.charter.model.is_adapter:  # a node may lack the frozen weights, or the room for a merge
                wanted = replace(wanted, form="peft")
            if not (wanted.out.exists() and holds_base(wanted.out, verified.run, verified.base_N, state)):
                wanted.check(verified.run)
                set_aside(wanted.out)
                wanted.write(verified, scratch, say)
    except TapestryError as error:
        line = f"tapestry export {shell_word(state)} --out DIR"
        raise StateError(f"the run has ended, and `{line}` must write its model: {error}") from None
    return wanted.out

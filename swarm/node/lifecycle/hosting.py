"""Describes the duties of a bootstrap node, which `tapestry bootstrap` passes to the `Node` that it runs."""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path

from multiaddr import Multiaddr

from swarm.charter.manifest import Charter
from swarm.corpora import model_files
from swarm.corpora.contents import pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.node.engine import Engine
from swarm.storage.disk import replace_file


@dataclass(frozen=True)
class Hosting:
    """What a bootstrap node does beyond an auxiliary peer: it serves a run's first corpora and its initial weights."""

    corpora: Sequence[CorpusFolder]
    opened: Callable[[Engine, Sequence[Multiaddr], Sequence[Multiaddr]], Coroutine[None, None, None]] | None = None
    """Called once the node has its state and answers requests, with its own addresses and `Network.outside`."""
    watch: Callable[[Engine], Coroutine[None, None, None]] | None = None
    """A task that runs beside the rounds."""

    def keep_tokenizer(self, charter: Charter, state: Path) -> bool:
        """Copy the tokenizer to where `tapestry export STATE` looks for it, or return False if no corpus has it.

        Raises:
            StateError: The disk failed.
        """
        for corpus in self.corpora:
            if corpus.digest != model_files.digest_of(charter):
                continue
            destination = CorpusFolder.begin(state / model_files.FOLDER_NAME, corpus.encoded)
            for file in corpus.contents.common:
                replace_file(destination.path / file.name, pieces_of(corpus.path / file.name))
            return True
        return False

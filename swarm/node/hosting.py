"""The duties that a bootstrap node has beyond those of any auxiliary peer: it gives what a run begins with."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from multiaddr import Multiaddr

from swarm.charter.manifest import Charter
from swarm.corpora import model_files
from swarm.corpora.contents import pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.storage.disk import replace_file


@dataclass(frozen=True)
class Hosting:
    """A node with these duties also keeps state 0 for good."""

    corpora: Sequence[CorpusFolder]
    opened: Callable[[Sequence[Multiaddr], Sequence[Multiaddr]], None]
    """Gets the node's own addresses and `Network.outside`, once the node has its state and answers."""

    def keep_tokenizer(self, charter: Charter, state: Path) -> bool:
        """Copies the tokenizer to where `tapestry export STATE` looks. False if it is in none of the corpora.

        Raises:
            StateError: the disk refuses.
        """
        corpus = next((each for each in self.corpora if each.digest == model_files.digest_of(charter)), None)
        if corpus is None:
            return False
        kept = CorpusFolder.begin(state / model_files.FOLDER_NAME, corpus.encoded)
        for file in corpus.contents.common:
            replace_file(kept.path / file.name, pieces_of(corpus.path / file.name))
        return True

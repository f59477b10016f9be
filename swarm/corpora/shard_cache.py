"""Keeps the shards of a run's shared text on this peer's disk, within a limit on their total size.

A corpus is tokenized text, split into files called *shards*, and is stored in `STATE/corpora/DIGEST/`. `supply.py`
downloads the shards, and asks this cache to delete old ones first.
"""

from collections.abc import Iterable, Iterator, Set
from contextlib import suppress
from pathlib import Path

from swarm.corpora.folder import CorpusFolder
from swarm.corpora.mailbox import ShardId
from swarm.platform.files import remove_tree
from swarm.storage.disk import disk_errors


class ShardCache:
    """The corpora below the folder `root`, whose shards may together take `limit_bytes`."""

    def __init__(self, root: Path, limit_bytes: int) -> None:
        self._root = root
        self._limit_bytes = limit_bytes
        self.folders: dict[str, CorpusFolder] = {}
        """The corpora that are open, because their list of files and their tokenizer have arrived, by digest."""

    def all_shards(self, digests: Iterable[str]) -> Iterator[ShardId]:
        """Yield every shard of these open corpora, whether or not it is on the disk."""
        for digest in digests:
            for number in range(len(self.folders[digest].contents.shards)):
                yield digest, number

    def has(self, shard: ShardId) -> bool:
        """Return whether a shard is complete on the disk."""
        digest, number = shard
        return self.folders[digest].has_shard(number)

    def tokens_path(self, shard: ShardId) -> Path:
        """Return the path of a shard's first file, which holds its tokens."""
        digest, number = shard
        folder = self.folders[digest]
        return folder.path / folder.contents.shards[number][0].name

    def largest_shard_bytes(self) -> int:
        """Return the size of the largest shard in any open corpus."""
        return max(self._shard_bytes(shard) for shard in self.all_shards(self.folders))

    def free_space_for(self, wanted: ShardId, needed: set[ShardId]) -> bool:
        """Delete shards that are not needed, oldest first, until the wanted one fits. Return whether it does."""
        on_disk: list[ShardId] = []
        for digest, folder in self.folders.items():
            on_disk += [(digest, number) for number in folder.held_shards()]
        total_bytes = sum(self._shard_bytes(shard) for shard in {*on_disk, wanted})

        for shard in sorted(set(on_disk) - needed - {wanted}, key=self._arrival_s):
            if total_bytes <= self._limit_bytes:
                break
            digest, number = shard
            self.folders[digest].drop_shard(number)
            total_bytes -= self._shard_bytes(shard)
        return total_bytes <= self._limit_bytes

    def delete_withdrawn(self, current: Set[str]) -> None:
        """Delete all corpora but the current ones, because the members that withdrew a corpus want every copy gone."""
        self.folders = {digest: folder for digest, folder in self.folders.items() if digest in current}
        with disk_errors(self._root):
            self._root.mkdir(parents=True, exist_ok=True)
            for path in self._root.iterdir():
                if path.is_dir() and path.name not in current:
                    with suppress(FileNotFoundError):  # The supply of another corpus may be deleting it too.
                        remove_tree(path)

    def _shard_bytes(self, shard: ShardId) -> int:
        digest, number = shard
        return self.folders[digest].shard_bytes(number)

    def _arrival_s(self, shard: ShardId) -> float:
        digest, number = shard
        return self.folders[digest].written_s(number)

"""Uploads a corpus to a member's auxiliary peer, the host, from a machine that nobody can dial to download it.

    uploader                                host
    GiveCorpus                        ->
                                      <-    Missing, which here means "go ahead"
    CorpusIs, the list of files       ->
                                      <-    FilesWanted
    for each wanted file:
      CorpusPiece for each piece      ->
                                      <-    Missing, which here means "the file is intact"

The host may send a `Refusal` in place of any answer. It accepts only a corpus that is named by the charter, or by a
proposed amendment that a member has signed, so that the text can be in place before the amendment takes effect. The
corpus is stored in `STATE/hosted/DIGEST`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

from swarm.charter import epochs
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules, amendment_signers
from swarm.charter.manifest import Corpus
from swarm.corpora.contents import MAX_CONTENTS_BYTES, PIECE_BYTES, decode, digest_of
from swarm.corpora.fetching import FileFetch, fetch_contents
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.errors import CharterError, DataError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.platform.files import remove_tree
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Denied
from swarm.storage.disk import disk_errors, free_bytes

HOSTED_NAME = "hosted"
_STALL_S = 120.0
"""How long either side waits for the other's next message. It is enough for the largest list of files at 3 Mbit/s."""
_SPARE_STATES = 3
"""A corpus must leave enough disk space for this many checkpoints."""
_STATE_BYTES_PER_PARAMETER = 8
"""A checkpoint holds the Shared Base and the momentum in float32."""
_TIDY_EVERY_S = 60.0


async def upload(
    caller: Caller, host: PeerId, folder: CorpusFolder, amendment: bytes, on_progress: Callable[[int], None]
) -> None:
    """Send the files of a corpus that the host lacks. The caller must have checked that the text is labelled open.

    Args:
        amendment: A signed amendment that names the corpus, or no bytes if the charter in force names it.
        on_progress: Receives the number of the corpus's bytes that the host has.

    Raises:
        StreamLostError: The host is gone or silent.
        ProtocolError: The host refuses, for the reason in the message.
        OSError: A file cannot be read.
    """
    # Only `check_corpus` is used, so the gate's region and its rule for aggregates do not matter.
    gate = Gate(region="", label=Label.OPEN, min_contributors=wire.MAX_PEERS)
    permit = gate.check_corpus(corpus=folder.digest, shared={folder.digest}, recipient=host)
    assert not isinstance(permit, Denied), "it is shared"

    with closing(await caller.open_bulk(host, wire.GiveCorpus(folder.digest, amendment), _STALL_S)) as stream:
        await _receive_answer(stream)
        await stream.send(wire.CorpusIs(folder.encoded), permit)
        answer = await _receive_answer(stream)
        wanted = set(answer.files) if isinstance(answer, wire.FilesWanted) else set[int]()
        numbers = [number for number in range(len(folder.files)) if number in wanted]

        done_bytes = folder.contents.bytes - sum(folder.files[number].bytes for number in numbers)
        for number in numbers:
            for index in range(folder.files[number].pieces):
                data = await asyncio.to_thread(folder.read, number, index)
                await stream.send(wire.CorpusPiece(index, data), permit)
                done_bytes += len(data)
                on_progress(done_bytes)
            await _receive_answer(stream)


async def _receive_answer(stream: AuditedStream) -> wire.Missing | wire.FilesWanted:
    try:
        async with asyncio.timeout(_STALL_S):
            answer = await stream.receive(wire.Missing | wire.FilesWanted | wire.Refusal, wire.MAX_CONTROL_BYTES)
    except TimeoutError:
        raise StreamLostError(f"it was silent for {_STALL_S:.0f} s") from None
    if isinstance(answer, wire.Refusal):
        raise ProtocolError(answer.reason)
    return answer


def _ignore_failure(source: PeerId, reason: str) -> None:
    """Discard a report about a single source."""


class HostedCorpora:
    """The host's side: the corpora that members have uploaded to this peer, or that it copied from other servers."""

    def __init__(
        self, folder: Path, server: CorpusServer, rules: Callable[[], Rules], notify: Callable[[str], None]
    ) -> None:
        """Keep corpora in `folder`, and offer them through `server`. `rules` returns the rules in force."""
        self._folder = folder
        self._corpus_server = server
        self._rules = rules
        self._log = notify
        self._busy = set[str]()
        """The digests of the corpora that are being uploaded or copied now."""
        self._failures = Counter[tuple[str, int]]()
        """How often copying has failed, by corpus and file."""
        self._upload_epoch: dict[str, int] = {}
        """The epoch (number of amendments) in which each corpus was last uploaded."""

    async def keep(self) -> None:
        """Offer the corpora that are on disk, and then keep deleting those that are withdrawn, until cancelled."""
        for path in sorted(self._folder.glob("*")):
            if not path.is_dir():
                continue
            folder = await asyncio.to_thread(CorpusFolder.open, path, path.name)
            if folder is not None:
                self._corpus_server.offer(folder)

        while True:
            await self._delete_withdrawn()
            await asyncio.sleep(_TIDY_EVERY_S)

    async def _delete_withdrawn(self) -> None:
        """Delete the corpora that earlier rules named and the current ones do not."""
        rules = self._rules()
        earlier = rules.previous
        while earlier is not None:
            for digest in earlier.charter.shared - rules.charter.shared:
                # A withdrawn corpus stays if it was uploaded again under the current rules, because a pending amendment
                # names it again.
                if self._upload_epoch.get(digest, -1) < rules.epoch:
                    await asyncio.to_thread(remove_tree, self._folder / digest, ignore_errors=True)
            earlier = earlier.previous

    async def take(self, stream: AuditedStream, request: wire.GiveCorpus) -> None:
        """Serve one upload. Raises ProtocolError if the uploader breaks the protocol."""
        corpus = self._find_authorised(request)
        if corpus is None:
            await stream.send(wire.Refusal("not_shared", "no member has signed for this corpus"))
            return
        if corpus.digest in self._busy:
            await stream.send(wire.Refusal("not_shared", "it is taking this corpus from another"))
            return

        self._busy.add(corpus.digest)
        self._upload_epoch[corpus.digest] = self._rules().epoch
        try:
            await self._receive_corpus(stream, corpus)
        except (StateError, DataError) as error:
            self._log(f"corpus {corpus.name} was not taken: {error}")
            await stream.send(wire.Refusal("not_kept", str(error)))
        finally:
            self._busy.discard(corpus.digest)

    async def copy(self, corpus: Corpus, caller: Caller, sources: Sequence[PeerId]) -> bool:
        """Fetch a corpus's missing files from other servers.

        Returns:
            True once the corpus is complete, or False if it is being uploaded or has been withdrawn.

        Raises:
            DataError: No source supplies some part of it.
            StateError: The disk fails, or is too small.
        """
        digest = corpus.digest
        if digest in self._busy:
            return False

        self._busy.add(digest)
        try:
            listed = await fetch_contents(caller, sources, digest, self._folder / digest, _ignore_failure)
            if listed is None:
                raise DataError("nobody gives it: use `tapestry bootstrap --corpus DIR`")
            folder, wanted = await asyncio.to_thread(self._prepare_folder, corpus, listed.encoded)
            if wanted and not self._failures:
                self._log(f"copying corpus {corpus.name}, {corpus.bytes / 1e6:,.1f} MB, to {folder.path}")

            # Files that have failed before go last, so that one which nobody has does not hold up the others.
            for number in sorted(wanted, key=lambda number: self._failures[digest, number]):
                if digest not in self._rules().charter.shared:
                    return False
                if not await FileFetch(caller, folder, number, set(), _ignore_failure).run(sources):
                    self._failures[digest, number] += 1
                    raise DataError(f"nobody gives {folder.files[number].name}: use `tapestry bootstrap --corpus DIR`")
            return True
        finally:
            self._busy.discard(digest)

    def _find_authorised(self, request: wire.GiveCorpus) -> Corpus | None:
        """Return the offered corpus if the charter or a member's pending amendment names it, and otherwise None."""
        rules = self._rules()
        try:
            signed = epochs.decode(request.amendment) if request.amendment else None
        except CharterError as error:
            raise ProtocolError(str(error)) from None

        corpora = rules.charter.data.corpora
        if isinstance(signed, SignedAmendment) and amendment_signers(signed, rules.member_keys):
            is_pending = signed.amendment.run_id == rules.run_id and signed.amendment.epoch > rules.epoch
            if is_pending:
                corpora += signed.amendment.charter.data.corpora

        for corpus in corpora:
            if corpus.digest == request.corpus:
                return corpus
        return None

    async def _receive_corpus(self, stream: AuditedStream, corpus: Corpus) -> None:
        await stream.send(wire.Missing())
        async with asyncio.timeout(_STALL_S):
            listing = await stream.receive(wire.CorpusIs, MAX_CONTENTS_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES)
        if digest_of(listing.contents) != corpus.digest or decode(listing.contents).bytes != corpus.bytes:
            raise ProtocolError("the contents of another corpus than the one that a member has signed for")
        folder, wanted = await asyncio.to_thread(self._prepare_folder, corpus, listing.contents)
        await stream.send(wire.FilesWanted(wanted))

        for number in wanted:
            for index in range(folder.files[number].pieces):
                async with asyncio.timeout(_STALL_S):
                    piece = await stream.receive(wire.CorpusPiece, PIECE_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES)
                if piece.index != index:
                    raise ProtocolError(f"piece {piece.index} of a file, expected {index}")
                await asyncio.to_thread(folder.put, number, index, piece.data)
            await asyncio.to_thread(folder.finish, number)  # This checks the file against its digest.
            await stream.send(wire.Missing())
        self._log(f"a member has handed over corpus {corpus.name}: it is in {folder.path}")

    def _prepare_folder(self, corpus: Corpus, contents: bytes) -> tuple[CorpusFolder, tuple[int, ...]]:
        """Create and offer a corpus's folder, and return it with the numbers of its missing files.

        Raises:
            StateError: Those files do not fit on the disk.
        """
        folder = CorpusFolder.begin(self._folder / corpus.digest, contents)
        wanted = tuple(folder.lacking())
        text_bytes = sum(folder.files[number].bytes for number in wanted)
        checkpoints_bytes = _SPARE_STATES * _STATE_BYTES_PER_PARAMETER * self._rules().charter.model.parameters
        needed_bytes = text_bytes + checkpoints_bytes
        with disk_errors(folder.path):
            available_bytes = free_bytes(folder.path)
        if wanted and available_bytes < needed_bytes:
            raise StateError(
                f"its disk has {available_bytes / 1e9:,.1f} GB free, and the text and some checkpoints take "
                f"{needed_bytes / 1e9:,.1f} GB: make room there"
            )

        self._corpus_server.offer(folder)
        return folder, wanted

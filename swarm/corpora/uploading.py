"""Hands a corpus to a member's auxiliary peer, from a machine that nobody can dial.

    GiveCorpus -> Missing;  CorpusIs -> FilesWanted;  for each of these files, a CorpusPiece a piece -> Missing

A `Refusal` may stand for any answer. The peer takes only a corpus that the charter names, or an amendment with a
member's signature. So the text is there before the amendment counts. It stays in STATE/hosted/DIGEST.
"""

import asyncio
import shutil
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
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Denied
from swarm.storage.disk import disk_errors, free_bytes

HOSTED_NAME = "hosted"
_STALL_S = 120.0
"""Enough for the largest contents at 3 Mbit/s."""
_SPARE_STATES = 3
"""A corpus must leave room for so many checkpoints."""
_TIDY_EVERY_S = 60.0


async def upload(
    caller: Caller, host: PeerId, folder: CorpusFolder, amendment: bytes, tell: Callable[[int], None]
) -> None:
    """Sends the files that the host lacks. The caller has checked that the text is open. `tell` gets the bytes there.

    Raises:
        StreamLostError: the host is gone or silent.
        ProtocolError: it refuses, and says why.
        OSError: a file cannot be read.
    """
    gate = Gate(region="", label=Label.OPEN, min_contributors=wire.MAX_PEERS)
    permit = gate.check_corpus(corpus=folder.digest, shared={folder.digest}, recipient=host)
    assert not isinstance(permit, Denied), "it is shared"
    with closing(await caller.open_bulk(host, wire.GiveCorpus(folder.digest, amendment), _STALL_S)) as stream:
        await _answer(stream)
        await stream.send(wire.CorpusIs(folder.encoded), permit)
        wanted = await _answer(stream)
        numbers = sorted({*wanted.files} & {*range(len(folder.files))}) if isinstance(wanted, wire.FilesWanted) else []
        done_bytes = folder.contents.bytes - sum(folder.files[number].bytes for number in numbers)
        for number in numbers:
            for index in range(folder.files[number].pieces):
                data = await asyncio.to_thread(folder.read, number, index)
                await stream.send(wire.CorpusPiece(index, data), permit)
                tell(done_bytes := done_bytes + len(data))
            await _answer(stream)


async def _answer(stream: AuditedStream) -> wire.Missing | wire.FilesWanted:
    try:
        async with asyncio.timeout(_STALL_S):
            answer = await stream.receive(wire.Missing | wire.FilesWanted | wire.Refusal, wire.MAX_CONTROL_BYTES)
    except TimeoutError:
        raise StreamLostError(f"it was silent for {_STALL_S:.0f} s") from None
    if isinstance(answer, wire.Refusal):
        raise ProtocolError(answer.reason)
    return answer


class HostedCorpora:
    """The corpora that members have handed to this peer, or that it has copied from other servers."""

    def __init__(
        self, folder: Path, giver: CorpusServer, rules: Callable[[], Rules], say: Callable[[str], None]
    ) -> None:
        """`rules` gives those in force."""
        self._folder = folder
        self._corpus_server = giver
        self._rules = rules
        self._log = say
        self._busy = set[str]()
        self._failures = Counter[tuple[str, int]]()
        self._offered_in: dict[str, int] = {}
        """The epoch in which a corpus came. It may be one that was withdrawn, and that the next epoch names again."""

    async def keep(self) -> None:
        """Offers the corpora that are here. Deletes those that an amendment withdraws, until cancelled."""
        for path in sorted(self._folder.glob("*")):
            if path.is_dir() and (found := await asyncio.to_thread(CorpusFolder.open, path, path.name)):
                self._corpus_server.offer(found)
        while True:
            rules = earlier = self._rules()
            while (earlier := earlier.before) is not None:
                for digest in earlier.charter.shared - rules.charter.shared:
                    if self._offered_in.get(digest, -1) < rules.epoch:
                        await asyncio.to_thread(shutil.rmtree, self._folder / digest, ignore_errors=True)
            await asyncio.sleep(_TIDY_EVERY_S)

    async def take(self, stream: AuditedStream, request: wire.GiveCorpus) -> None:
        """Serves one upload. Raises ProtocolError for frames that break its rules."""
        entry = self._named(request)
        if entry is None or entry.digest in self._busy:
            cause = "no member has signed for this corpus" if entry is None else "it is taking this corpus from another"
            await stream.send(wire.Refusal("not_shared", cause))
            return
        self._busy.add(entry.digest)
        self._offered_in[entry.digest] = self._rules().epoch
        try:
            await self._take(stream, entry)
        except (StateError, DataError) as error:
            self._log(f"corpus {entry.name} was not taken: {error}")
            await stream.send(wire.Refusal("not_kept", str(error)))
        finally:
            self._busy.discard(entry.digest)

    async def copy(self, entry: Corpus, caller: Caller, donors: Sequence[PeerId]) -> bool:
        """Fetches the missing files; False if an upload or a withdrawal comes between. Raises DataError, StateError."""
        if (digest := entry.digest) in self._busy:
            return False
        self._busy.add(digest)
        try:
            found = await fetch_contents(caller, donors, digest, self._folder / digest, lambda _, __: None)
            if found is None:
                raise DataError("nobody gives it: use `tapestry bootstrap --corpus DIR`")
            folder, wanted = await asyncio.to_thread(self._begin, entry, found.encoded)
            if wanted and not self._failures:
                self._log(f"copying corpus {entry.name}, {entry.bytes / 1e6:,.1f} MB, to {folder.path}")
            # A file that nobody has goes last in the next try, so that it holds up no other.
            for number in sorted(wanted, key=lambda number: self._failures[digest, number]):
                if digest not in self._rules().charter.shared:
                    return False
                if not await FileFetch(caller, folder, number, set(), lambda _, __: None).run(donors):
                    self._failures[digest, number] += 1
                    raise DataError(f"nobody gives {folder.files[number].name}: use `tapestry bootstrap --corpus DIR`")
            return True
        finally:
            self._busy.discard(digest)

    def _named(self, request: wire.GiveCorpus) -> Corpus | None:
        rules = self._rules()
        corpora = rules.charter.data.corpora
        try:
            signed = epochs.decode(request.amendment) if request.amendment else None
        except CharterError as error:
            raise ProtocolError(str(error)) from None
        if isinstance(signed, SignedAmendment) and amendment_signers(signed, rules.voters):
            is_open = signed.amendment.run_id == rules.run_id and signed.amendment.epoch > rules.epoch
            corpora += signed.amendment.charter.data.corpora if is_open else ()
        return next((each for each in corpora if each.digest == request.corpus), None)

    async def _take(self, stream: AuditedStream, entry: Corpus) -> None:
        await stream.send(wire.Missing())
        async with asyncio.timeout(_STALL_S):
            given = await stream.receive(wire.CorpusIs, MAX_CONTENTS_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES)
        if digest_of(given.contents) != entry.digest or decode(given.contents).bytes != entry.bytes:
            raise ProtocolError("the contents of another corpus than the one that a member has signed for")
        folder, wanted = await asyncio.to_thread(self._begin, entry, given.contents)
        await stream.send(wire.FilesWanted(wanted))
        for number in wanted:
            for index in range(folder.files[number].pieces):
                async with asyncio.timeout(_STALL_S):
                    piece = await stream.receive(wire.CorpusPiece, PIECE_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES)
                if piece.index != index:
                    raise ProtocolError(f"piece {piece.index} of a file, expected {index}")
                await asyncio.to_thread(folder.put, number, index, piece.data)
            await asyncio.to_thread(folder.finish, number)
            await stream.send(wire.Missing())
        self._log(f"a member has handed over corpus {entry.name}: it is in {folder.path}")

    def _begin(self, entry: Corpus, contents: bytes) -> tuple[CorpusFolder, tuple[int, ...]]:
        """The corpus's folder, and the files that it lacks. Raises StateError if they do not fit."""
        folder = CorpusFolder.begin(self._folder / entry.digest, contents)
        wanted = tuple(folder.lacking())
        needed_bytes = sum(folder.files[number].bytes for number in wanted)
        spare_bytes = _SPARE_STATES * 8 * self._rules().charter.model.parameters  # base and momentum in float32
        with disk_errors(folder.path):
            room_bytes = free_bytes(folder.path)
        if wanted and room_bytes < needed_bytes + spare_bytes:
            raise StateError(
                f"its disk has {room_bytes / 1e9:,.1f} GB free, and the text and some checkpoints take "
                f"{(needed_bytes + spare_bytes) / 1e9:,.1f} GB: make room there"
            )
        self._corpus_server.offer(folder)
        return folder, wanted

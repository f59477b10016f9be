"""`tapestry run set --corpus`: checks more text, mixes it into the charter, and hands it to auxiliary peers."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from peers.cli.run.enacting import Outcome
from peers.cli.run.visit import Visit
from peers.terminal.figures import counted, in_bytes
from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter, Corpus
from swarm.compat.charters import may_copy_text
from swarm.errors import NetworkError, ProtocolError, UsageError

if TYPE_CHECKING:
    from swarm.corpora.folder import CorpusFolder


@dataclass(frozen=True)
class NewCorpus:
    """A corpus on this machine that may be passed on."""

    folder: "CorpusFolder"
    entry: Corpus
    share: float | None
    """Of the mixture; None to go by its tokens."""


def read(typed: Path) -> NewCorpus:
    """Raises UsageError for a folder that is no corpus, and PolicyError for text that is not open."""
    from peers.data.progress import shown_reading
    from peers.data.shards.sharing import as_served, as_shared
    from peers.founding.corpora import named

    corpus = named(typed, "--corpus")
    with shown_reading(corpus.folder) as progress:
        entry = as_shared(corpus.folder, (), progress)
    return NewCorpus(as_served(corpus.folder, [entry]), entry, corpus.share)


def added(charter: Charter, text: NewCorpus) -> Charter:
    """The charter with the corpus. The others keep their proportions.

    Raises:
        UsageError: it has other tokens than the run, or a name or share that cannot be.
        PolicyError: the charter does not accept its licence.
    """
    from peers.data.shards.manifest import read_manifest
    from peers.data.shards.sharing import require_open

    folder, entry, old = text.folder.path, text.entry, charter.data.corpora
    packed = read_manifest(folder)
    if not charter.model.tokenizer_digest:
        raise UsageError("--corpus: this run has no tokenizer, so it cannot provide text: peers bring their own")
    if packed.tokenizer != charter.model.tokenizer_digest:
        raise UsageError(
            f"{folder} has other tokens than the run: pack its text again with "
            "`tapestry corpus pack --tokenizer MODEL`, where MODEL is a folder from `tapestry export`"
        )
    require_open(folder, packed, charter.data.licences)
    others = [each for each in old if each.digest != entry.digest]
    if len(others) < len(old) and text.share is None:
        return charter
    if any(each.name.casefold() == entry.name.casefold() for each in others):
        raise UsageError(
            f"the run has another corpus called {entry.name}: pack this text into a folder of another name"
        )
    tokens = sum(each.tokens for each in others)
    if text.share is None and old and not old[0].share:
        return replace(charter, data=replace(charter.data, corpora=(*others, entry)))  # all shards are one set
    share = text.share or entry.tokens / (tokens + entry.tokens)
    if others and share == 1:
        raise UsageError("--corpus: a share of 100% leaves none for the run's other text: give less")
    weights = [each.share or each.tokens / tokens for each in others]
    mixed = [replace(each, share=(1 - share) * part / sum(weights)) for each, part in zip(others, weights, strict=True)]
    return replace(
        charter, data=replace(charter.data, corpora=(*mixed, replace(entry, share=share if others else 1.0)))
    )


async def hand_over(
    at: Visit, text: NewCorpus, rules: Rules, amendment: SignedAmendment | None, outcome: Outcome
) -> None:
    """Sends the corpus to the members' auxiliary peers. Without an amendment, the charter in force names it.

    Raises:
        NetworkError: none of them has taken it.
    """
    from swarm.corpora.uploading import upload
    from swarm.net.transport import StreamLostError

    entrance, entry = at.entrance, text.entry
    document = b"" if amendment is None else proposal.encode(proposal.signed(amendment, rules, at.key))
    hosts = at.servers
    if not hosts and may_copy_text(rules.charter):
        outcome.add("this run has no auxiliary peers: copy the text to its server, and give it to `bootstrap` there")
        return
    await entrance.dial(hosts)
    faults: list[str] = []
    for host in hosts:

        def tell(done_bytes: int, host: str = host) -> None:
            at.say(f"sending {entry.name} to …{host[-8:]}: {done_bytes / entry.bytes:.0%} of {in_bytes(entry.bytes)}")

        try:
            await upload(entrance.caller, host, text.folder, document, tell)
        except (StreamLostError, ProtocolError) as error:
            faults.append(f"…{host[-8:]} has not taken the text: {error}")
    if len(faults) == len(hosts):
        cause = faults[0] if faults else "no auxiliary peer of a member is online to take the text"
        raise NetworkError(f"{cause}. The run is unchanged; the same command goes on with the files that are missing")
    taken = len(hosts) - len(faults)
    outcome.add(
        *faults, f"{entry.name}, {in_bytes(entry.bytes)}, is on {counted(taken, 'auxiliary peer')}", hosts=taken
    )

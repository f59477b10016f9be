"""Summarises in plain words whether a ledger shows that text has left the machine, and how far that can be trusted.

The summary is the first paragraph of an audit's report. A ledger lists only what the node sent, so it can rule out a
leak only if every trainer ran in a sandbox without a network. Entries are *notarised* if another peer keeps a signed
hash of them, which proves that they have not been rewritten.
"""

from dataclasses import dataclass, field

from swarm.sandbox import levels
from swarm.sovereignty.gaps import Gap, read_gap
from swarm.sovereignty.permit import SANDBOX_ENTRY, SHARDS_PERMIT, Kind
from swarm.sovereignty.sessions import POLICY_ENTRY

UNRECORDED = "unrecorded"
"""The placeholder for the sandbox of a trainer that has no ledger entry for it, as before release 0.9."""
REFUTED = "This record cannot tell whether text has left, because it is damaged, changed or another peer's"
_LIMITS = "that other programs sent nothing, or that model updates reveal nothing of the text that they were trained on"
_OFFLINE_LEVELS = frozenset(map(levels.format_option, levels.LADDER[1:]))
"""The isolation levels at which a trainer has no network, as the ledger spells them. That is every level above none."""


@dataclass
class Disclosure:
    """A running summary of a ledger's evidence about text.

    Before release 0.10, model files also had the kind `corpus`, so old entries of that kind can be ambiguous.
    """

    text_bytes: int = 0
    """The bytes of shards from the open corpora that the charter shares. No other text can get a permit."""
    model_file_bytes: int = 0
    """The bytes of model files, including old `corpus` entries that were recognised as such."""
    unclear_bytes: int = 0
    """The bytes of old `corpus` entries that could be either shards or model files."""
    sandboxes: list[str] = field(default_factory=list[str])
    """The distinct isolation levels that trainers have had."""
    has_trainer: bool = False
    gaps: list[Gap] = field(default_factory=list[Gap])
    """The parts of the ledger that it declares lost."""

    def add(self, kind: Kind, size_bytes: int, permit: str, recognised: Kind | None = None) -> None:
        """Account for the next ledger entry.

        Args:
            permit: The entry's permit field, or an empty string if an export hides it. In entries that are decisions,
                this field says what was decided, such as the trainer's sandbox (`permit.Decision`).
            recognised: The kind that an old `corpus` entry would have today, if that is known.
        """
        is_known_text = recognised is not None or permit.endswith(SHARDS_PERMIT)
        gap = read_gap(permit) if kind is Kind.DECISION else None
        if gap is not None:
            self.gaps.append(gap)
        elif kind is Kind.MODEL_FILES or recognised is Kind.MODEL_FILES:
            self.model_file_bytes += size_bytes
        elif kind is Kind.CORPUS and is_known_text:
            self.text_bytes += size_bytes
        elif kind is Kind.CORPUS:
            self.unclear_bytes += size_bytes
        else:
            self._note_trainer(kind, permit)

    def _note_trainer(self, kind: Kind, permit: str) -> None:
        """Note whether an entry shows that a trainer ran, and in which sandbox."""
        # A decision that an export hides could be the one that records a trainer without a sandbox.
        is_hidden_decision = kind is Kind.DECISION and not permit
        if permit.startswith(SANDBOX_ENTRY) or is_hidden_decision:
            self.has_trainer = True
            level = permit.removeprefix(SANDBOX_ENTRY) or UNRECORDED
            if level not in self.sandboxes:
                self.sandboxes.append(level)
        elif permit.startswith(POLICY_ENTRY):  # A policy is recorded whenever a peer begins to train on data.
            self.has_trainer = True
        elif kind is Kind.UPDATE or permit.startswith(("permit/update/", "denied/update/")):
            self.has_trainer = True
            if not self.sandboxes:  # No entry before this update has named a sandbox.
                self.sandboxes = [UNRECORDED]

    def summarise_ledger(self, entries: int, notarised: int) -> str:
        """Return the summary of a ledger without faults, of whose `entries` the first `notarised` are notarised."""
        if not entries:
            return "This ledger is empty, so it cannot tell whether text has left."

        if notarised:
            extent = "all" if notarised == entries else f"the first {notarised:,} of"
            proof = f"It lists what this peer sent, and notaries prove {extent} its {entries:,} entries unchanged."
        else:
            proof = "It lists what this peer sent, but without a notary its owner could have rewritten it."
        return f"{self._answer('this ledger')} {proof} It cannot prove {_LIMITS}."

    def summarise_export(self, entries: int, size: int) -> str:
        """Return the summary of an export that contains `entries` of the `size` entries under its signed head."""
        answer = self._answer("this export")
        if entries < size:
            coverage = f"has only {entries:,} of {size:,} entries."
            if self.text_bytes or self.unclear_bytes:
                answer = f"{answer} It {coverage}"
            else:
                answer = f"This export cannot tell whether text has left, because it {coverage}"
                answer = " ".join([answer, *self._gap_sentences()])

        proof = "It proves that the peer signed these entries, but not that they are its only or its latest ones."
        return f"{answer} {proof} It cannot prove {_LIMITS}."

    def _answer(self, source: str) -> str:
        """Answer whether text has left, according to `source`, which is "this ledger" or "this export"."""
        caveat = " ".join([*self._gap_sentences(), self._sandbox_caveat()]).rstrip()
        shared = "open text that the run's charter shares with its peers"
        unclear = f"{self.unclear_bytes:,} bytes that are either model files or"

        if self.text_bytes:
            amounts = f"{self.text_bytes:,} bytes of {shared}"
            if self.unclear_bytes:
                amounts += f", {unclear} such text"
            answer = f"Text has left this machine: {source} shows {amounts}, and no other text."
        elif self.unclear_bytes:
            answer = f"Text may have left this machine: {source} shows {unclear} {shared}, and no other text."
        elif caveat:
            answer = f"{source.capitalize()} shows no text leaving this machine, but cannot rule it out."
        else:
            answer = f"None of this machine's text has left, according to {source}."
        return f"{answer} {caveat}".rstrip()

    def _gap_sentences(self) -> list[str]:
        return [f"It has a gap, as after a restore from a backup: it lacks {gap.description}." for gap in self.gaps]

    def _sandbox_caveat(self) -> str:
        """Explain how text could have left without a ledger entry. The result is empty if sandboxes prevented that."""
        sentences: list[str] = []
        levels_with_network = set(self.sandboxes) - _OFFLINE_LEVELS - {UNRECORDED, levels.SITE}
        if levels_with_network:
            sentences.append("A trainer ran without a sandbox, so it could have sent text that is not on record.")
        elif UNRECORDED in self.sandboxes or (self.has_trainer and not self.sandboxes):
            sentences.append(
                "It does not show whether every trainer had a sandbox, without which text can leave unrecorded."
            )
        if levels.SITE in self.sandboxes:
            sentences.append("Only its owner's statement says that this gateway's job had no internet.")
        return " ".join(sentences)

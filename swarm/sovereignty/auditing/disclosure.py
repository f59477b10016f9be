"""Says in plain words whether a ledger shows that text has left, and how far that can be trusted. Pure."""

from dataclasses import dataclass, field

from swarm.sandbox import levels
from swarm.sovereignty.permit import SANDBOX_ENTRY, SHARDS_PERMIT, Kind
from swarm.sovereignty.sessions import POLICY_ENTRY

UNRECORDED = "unrecorded"
"""Stands for the sandbox of a trainer that has no entry for it, as before release 0.9."""
REFUTED = "This record cannot tell whether text has left, because it is damaged, changed or another peer's"
_LIMITS = "that other programs sent nothing, or that model updates reveal nothing of the text that they were trained on"
_OFFLINE = frozenset(map(levels.format_option, levels.LADDER[1:]))


@dataclass
class Disclosure:
    """Sums up a ledger's evidence about text. Before release 0.10, model files had the kind `corpus` too."""

    text_bytes: int = 0
    """Shards of the open corpora that the charter shares. No other text can get a permit."""
    model_file_bytes: int = 0
    """Older `corpus` entries that were recognised count too."""
    unclear_bytes: int = 0
    """Of kind `corpus`, where nothing at hand tells shards from model files."""
    sandboxes: list[str] = field(default_factory=list[str])
    """The levels that trainers have had, each once."""
    has_trainer: bool = False

    def add(self, kind: Kind, size_bytes: int, permit: str, recognised: Kind | None = None) -> None:
        """Takes in the next entry. `recognised` is today's kind of an older `corpus` entry, if that is known."""
        if Kind.MODEL_FILES in (kind, recognised):
            self.model_file_bytes += size_bytes
        elif kind is Kind.CORPUS and (recognised or permit.endswith(SHARDS_PERMIT)):
            self.text_bytes += size_bytes
        elif kind is Kind.CORPUS:
            self.unclear_bytes += size_bytes
        elif permit.startswith(SANDBOX_ENTRY) or (kind is Kind.DECISION and not permit):
            self.has_trainer = True  # a decision that an export hides may be the one that says "no sandbox"
            if (level := permit.removeprefix(SANDBOX_ENTRY) or UNRECORDED) not in self.sandboxes:
                self.sandboxes.append(level)
        elif permit.startswith(POLICY_ENTRY):
            self.has_trainer = True
        elif kind is Kind.UPDATE or permit.startswith(("permit/update/", "denied/update/")):
            self.has_trainer, self.sandboxes = True, self.sandboxes or [UNRECORDED]

    def summarise_ledger(self, entries: int, witnessed: int) -> str:
        """The first line of the audit of a ledger without faults."""
        if not entries:
            return "This ledger is empty, so it cannot tell whether text has left."
        proof = "It lists what this peer sent, but without a witness its owner could have rewritten it."
        if witnessed:
            bound = "all" if witnessed == entries else f"the first {witnessed:,} of"
            proof = f"It lists what this peer sent, and witnesses prove {bound} its {entries:,} entries unchanged."
        return f"{self._answer('this ledger')} {proof} It cannot prove {_LIMITS}."

    def summarise_export(self, entries: int, size: int) -> str:
        """The same for an export with `entries` of the `size` entries under its head."""
        answer = self._answer("this export")
        if entries < size:
            shown = self.text_bytes or self.unclear_bytes
            answer = f"{answer} It" if shown else "This export cannot tell whether text has left, because it"
            answer += f" has only {entries:,} of {size:,} entries."
        proof = "It proves that the peer signed these entries, but not that they are its only or its latest ones."
        return f"{answer} {proof} It cannot prove {_LIMITS}."

    def _answer(self, source: str) -> str:
        gap = ""
        if set(self.sandboxes) - _OFFLINE - {UNRECORDED, levels.SITE}:
            gap = "A trainer ran without a sandbox, so it could have sent text that is not on record."
        elif UNRECORDED in self.sandboxes or (self.has_trainer and not self.sandboxes):
            gap = "It does not show whether every trainer had a sandbox, without which text can leave unrecorded."
        if levels.SITE in self.sandboxes:
            gap = f"{gap} Only its owner's statement says that this gateway's job had no internet.".strip()
        shared = "open text that the run's charter shares with its peers"
        unclear = f"{self.unclear_bytes:,} bytes that are either model files or"
        if self.text_bytes:
            more = f", {unclear} such text" if self.unclear_bytes else ""
            said = f"Text has left this machine: {source} shows {self.text_bytes:,} bytes of {shared}{more}"
            said += ", and no other text."
        elif self.unclear_bytes:
            said = f"Text may have left this machine: {source} shows {unclear} {shared}, and no other text."
        elif gap:
            said = f"{source.capitalize()} shows no text leaving this machine, but cannot rule it out."
        else:
            said = f"None of this machine's text has left, according to {source}."
        return f"{said} {gap}".rstrip()

"""Signs the documents of a command. If more signatures are needed, it writes them into a file for the next signer."""

import hashlib
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.cli.run.visit import Visit
from peers.terminal.figures import counted
from swarm.charter import proposal
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules
from swarm.charter.restart import SignedRestart
from swarm.errors import CharterError

_NAME_HEX = 8


@dataclass(frozen=True)
class Unsigned:
    """A proposal that waits for signatures."""

    file: Path
    missing: int
    signer: str
    """`member` or `founder`."""
    invite: str

    @property
    def line(self) -> str:
        return f"tapestry run sign {self.invite} --identity KEY {shlex.quote(self.file.name)}"

    @property
    def fields(self) -> dict[str, object]:
        """For `--json`."""
        return {"file": str(self.file), "missing_signatures": self.missing, "next": self.line}

    @property
    def text(self) -> str:
        return (
            f"signed, and not in force yet: it needs {counted(self.missing, 'more signature')}\n"
            f"send {self.file} to another {self.signer}, who types this line with their key file for KEY:\n{self.line}"
        )


def sign_here(
    at: Visit, documents: Sequence[proposal.Document], rules: Rules, file: Path | None = None
) -> list[bytes] | Unsigned:
    """The encoded documents, if this key's signature completes them. Raises CharterError if the key may not sign.

    Otherwise the proposal goes into `file`, by default a new one in the current folder.
    """
    signed = [proposal.signed(document, rules, at.key) for document in documents]
    encoded = [proposal.encode(document) for document in signed]
    missing = proposal.missing(signed, rules)
    if not missing:
        return encoded
    data = b"".join(encoded)
    file = file or Path(f"proposal-{hashlib.sha256(data).hexdigest()[:_NAME_HEX]}.jsonl")
    write_document(file, data, CharterError)
    return Unsigned(file, missing, "founder" if isinstance(signed[0], SignedRestart) else "member", at.invite)

"""Signs, reads and forges *lineage statements*, which say where a model came from.

A statement is stored with its signature in a DSSE envelope. Its `predicate` is the lineage itself.
"""

from pathlib import Path

from msgspec.structs import replace

from peers.provenance import dsse
from peers.provenance import statement as statements
from peers.provenance.statement import Lineage
from swarm.identity.key import Identity
from tests.command_line import tapestry
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


def sign_lineage(state: Path, key: Path, *options: str) -> Path:
    """Export the Shared Base into the state folder's `shared-base`, sign it, and return the statement's file."""
    tapestry("lineage", "sign", "--state", state, "--identity", key, *options)
    return state / "shared-base" / "statement.dsse.json"


def read_lineage(statement_file: Path) -> Lineage:
    _, statement = dsse.read_statement(statement_file)
    return statement.predicate


def read_statement_text(statement_file: Path) -> str:
    """Return the JSON text inside the envelope."""
    _, payload = dsse.read_envelope(statement_file)
    return payload.decode()


def resign_statement(statement_file: Path, lineage: Lineage, signer: Identity = OWN_IDENTITY) -> None:
    """Replace a statement's lineage, which may be a false one, and give it a valid signature."""
    _, payload = dsse.read_envelope(statement_file)
    statement = replace(statements.decode(payload, str(statement_file)), predicate=lineage)
    statement_file.write_bytes(dsse.seal(statements.encode(statement), signer))


def flip_bit(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)

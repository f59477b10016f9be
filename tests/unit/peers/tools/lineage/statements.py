"""Exports a model with its lineage, and tampers with it."""

from collections.abc import Callable
from pathlib import Path

import msgspec
from typer.testing import CliRunner

from peers.cli.app import app
from peers.provenance import dsse
from peers.provenance import statement as statements
from peers.provenance.statement import Statement
from swarm.identity.key import Identity
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


def tapestry(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert result.exit_code == code, result.output
    return result.stderr if code else result.stdout


def sign_lineage(state: Path, key: Path, *more: str) -> Path:
    tapestry("lineage", "sign", "--state", state, "--identity", key, *more)
    return state / "shared-base" / "statement.dsse.json"


def rewrite_statement(file: Path, change: Callable[[Statement], Statement], by: Identity = OWN_IDENTITY) -> None:
    """Changes a statement and signs it anew."""
    _, payload = dsse.read_envelope(file)
    file.write_bytes(dsse.seal(statements.encode(change(statements.decode(payload, "here"))), by))


def with_lineage(**fields: object) -> Callable[[Statement], Statement]:
    def change(statement: Statement) -> Statement:
        return msgspec.structs.replace(statement, predicate=msgspec.structs.replace(statement.predicate, **fields))

    return change


def flip_bit(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)

"""Runs `tapestry` in this process."""

from typer.testing import CliRunner

from peers.cli.app import app


def tapestry(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert result.exit_code == code, result.output
    return result.stderr if code else result.stdout

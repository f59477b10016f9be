"""Runs `tapestry build` in this process."""

from typer.testing import CliRunner

from peers.cli.app import app


def tapestry_build(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, ["build", *(str(word) for word in words)])
    assert result.exit_code == code, result.output
    if code:
        assert result.stderr.startswith("tapestry: "), result.stderr
        assert result.stderr.count("\n") == 1, result.stderr
    return result.stderr if code else result.stdout

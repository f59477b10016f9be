"""Runs `run_audit` in this process."""

from typer.testing import CliRunner

from peers.cli.app import app


def run_audit(*words: object, code: int = 0) -> tuple[str, str]:
    """Runs a command; its stdout and stderr. A failure is one line on stderr."""
    result = CliRunner().invoke(app, ["audit", *map(str, words)])
    assert result.exit_code == code, result.output
    if code:
        assert result.stderr.startswith("tapestry: ")
        assert result.stderr.count("\n") == 1
    return result.stdout, result.stderr

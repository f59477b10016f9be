"""Runs `tapestry audit` in this process."""

from typing import NamedTuple

from tests.unit.peers.cli.invoking import run_command


class Output(NamedTuple):
    stdout: str
    stderr: str


def run_audit(*argv: object, code: int = 0) -> Output:
    """Run `tapestry audit` with these arguments. Check its exit code, and that a failure is one line on stderr."""
    result = run_command("audit", *argv, code=code)
    if code != 0:
        assert result.stderr.startswith("tapestry: ")
        assert result.stderr.count("\n") == 1
    return Output(result.stdout, result.stderr)

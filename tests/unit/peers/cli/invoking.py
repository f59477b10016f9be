"""Runs `tapestry` in this process, and checks the form of its refusals.

`tests.command_line.tapestry` is enough for a test that needs only one of stdout and stderr.
"""

import json
from typing import Any

from typer.testing import CliRunner, Result

from peers.cli.app import app

USAGE_ERROR = 2
"""The exit code for a wrong command line. All other failures exit with 1."""


def run_command(*argv: object, code: int = 0, stdin: str = "") -> Result:
    """Run `tapestry` with these arguments, and check that it exits with `code`."""
    result = CliRunner().invoke(app, [str(argument) for argument in argv], input=stdin)
    assert result.exit_code == code, (result.output, result.exception)
    return result


def run_for_json(*argv: object, code: int = 0) -> dict[str, Any]:
    """Run a command with `--json`, and return the document that it prints."""
    return json.loads(run_command(*argv, "--json", code=code).stdout)


def expect_refusal(*argv: object, code: int = 1) -> str:
    """Run a command that must fail with one line on stderr and nothing on stdout, and return that line."""
    result = run_command(*argv, code=code)
    assert result.stderr.startswith("tapestry: ")
    assert result.stderr.count("\n") == 1
    assert result.stdout == ""
    return result.stderr


def expect_usage_error(*argv: object) -> str:
    """Like `expect_refusal`, for a command line that is wrong in itself."""
    return expect_refusal(*argv, code=USAGE_ERROR)

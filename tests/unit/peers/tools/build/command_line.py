"""Runs `tapestry build` in this process."""

from pathlib import Path

from tests.command_line import tapestry

WRONG_USAGE = 2
"""The exit code for a mistake in the command line. Other failures exit with 1."""


def tapestry_build(*args: object) -> str:
    """Run a subcommand that must succeed, and return its stdout."""
    return tapestry("build", *args)


def expect_build_error(*args: object, exit_code: int = 1) -> str:
    """Run a subcommand that must fail with a message of one line, and return that message."""
    message = tapestry("build", *args, code=exit_code)
    assert message.startswith("tapestry: "), message
    assert message.count("\n") == 1, message
    return message


def create_build(build: Path, base: Path, data: Path, *options: object) -> Path:
    """Run `tapestry build new` on a machine in Germany, and return the folder of the build, which has no stage yet."""
    tapestry_build("new", build, "--base", base, "--data", data, "--jurisdiction", "DE", *options)
    return build

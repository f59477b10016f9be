"""Validates the texts that a charter shows on the run's public page: name, description, contact and URLs."""

import re

from swarm.charter.checks import check_name, check_text
from swarm.charter.manifest import RunTable
from swarm.errors import CharterError

MAX_DESCRIPTION_CHARACTERS = 1000
MAX_LINE_CHARACTERS = 200
_REPOSITORY = re.compile(r"(https://[\w.-]+(:\d+)?|file://)/[\w.~/@%+-]+", re.ASCII)
"""Visitors paste this URL into a shell, so it must have no character that a shell interprets, and no password."""
_PAGE = re.compile(r"https?://[\w.-]+(:\d+)?(/[\w.~/@%+-]*)?", re.ASCII)


def check_about(run: RunTable) -> None:
    """Raise `CharterError` if one of the public texts is too long, not printable, or not a safe URL."""
    check_name("run.name", run.name)
    check_text("run.description", run.description, MAX_DESCRIPTION_CHARACTERS)
    check_text("run.contact", run.contact, MAX_LINE_CHARACTERS)
    check_text("run.page", run.page, MAX_LINE_CHARACTERS)
    if run.page and not _PAGE.fullmatch(run.page):
        raise CharterError("run.page must be a web address without a login or a query, such as https://example.org/run")
    check_text("run.install_from", run.install_from, MAX_LINE_CHARACTERS)
    if run.install_from and not _REPOSITORY.fullmatch(run.install_from):
        raise CharterError(
            "run.install_from must be a git URL without a login, such as https://example.org/tapestry.git; "
            "@TAG or @COMMIT may follow"
        )

"""The files and folders around a mailbox may show that its mail is discarded."""

from pathlib import Path

import pytest

from peers.documents.mail_indexes import MARKED_ELSEWHERE
from tests.unit.peers.data.data_folder import data_show_report, write_data_folder
from tests.unit.peers.data.policies import write_open_policy
from tests.unit.peers.documents.mail.samples import TEXT, Result, make_mail, make_mailbox, read

MAILBOX = make_mailbox(make_mail())


def write_mail_folder(folder: Path, files: dict[str, bytes]) -> Path:
    write_data_folder(folder, files)
    write_open_policy(folder, mail='files = ["**/*.mbox", "**/*.eml"]')
    return folder


@pytest.mark.parametrize(
    ("mailbox", "index"),
    [
        ("Inbox.mbox", "Inbox.msf"),
        ("Inbox.mbox", "Inbox.mbox.msf"),
        ("Inbox.mbox", ".Inbox.index"),
        ("Inbox/cur/1.eml", "Inbox.msf"),
        ("Inbox/cur/1.eml", "Inbox/dovecot-keywords"),
    ],
)
def test_only_the_mailbox_with_an_index_is_named(tmp_path: Path, mailbox: str, index: str) -> None:
    folder = write_mail_folder(tmp_path / "text", {mailbox: MAILBOX, index: b"", "Other.mbox": MAILBOX})

    files = data_show_report(folder)["files"]

    named = [(file["path"], remark["what"]) for file in files for remark in file["remarks"]]
    assert [path for path, what in named if what == MARKED_ELSEWHERE.what] == [mailbox]


def test_mail_from_thunderbird_is_named_even_without_its_index() -> None:
    assert read(make_mail("X-Mozilla-Status: 0001")) == Result([TEXT], {MARKED_ELSEWHERE: 1})


def test_a_folder_named_trash_counts_only_within_the_data_folder(tmp_path: Path) -> None:
    files = {"Inbox.mbox": MAILBOX, "Trash/Work/Old.mbox": MAILBOX}
    folder = write_mail_folder(tmp_path / "Trash" / "text", files)

    documents = {file["path"]: file["documents"] for file in data_show_report(folder)["files"]}

    assert documents == {"Inbox.mbox": 1, "Trash/Work/Old.mbox": 0}

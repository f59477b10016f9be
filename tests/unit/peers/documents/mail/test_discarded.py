"""Mail that is deleted, spam or a draft is left out and counted, however a mail program has marked it."""

import pytest

from peers.documents.mail.discarded import DELETED, DRAFT, IN_DISCARDED_FOLDER, INTERNAL, SPAM
from peers.documents.remarks import Remark
from tests.unit.peers.documents.mail.samples import TEXT, Result, make_mail, make_mailbox, read

MARKS = {
    "X-Mozilla-Status: 0009": DELETED,
    "x-mozilla-status: 100B": DELETED,
    "X-Mozilla-Status: 0001\nX-Mozilla-Status2: 10200000": DELETED,
    "X-Mozilla-Status: 0001\nbroken line\nX-Mozilla-Status: 0008": DELETED,
    "Status: RO\nX-Status: AD": DELETED,
    "X-Status: D$$$": DELETED,
    "Status: DOR": DELETED,
    "X-Evolution: 0000001a-0012": DELETED,
    "X-Evolution: 0000001a-0090 flags=receipt-handled": SPAM,
    "X-Gmail-Labels: Opened,Trash,Category Updates": DELETED,
    "X-Gmail-Labels: Archiviert,\n Papierkorb": DELETED,
    "X-Gmail-Labels: =?UTF-8?B?0JrQvtGA0LfQuNC90LA=?=,Work": DELETED,
    "X-Gmail-Labels: 迷惑メール,未読": SPAM,
    "X-Gmail-Labels: [Imap]/Drafts": DRAFT,
    'X-GM-LABELS: ("\\\\Trash" "\\\\Important")': DELETED,
    "X-Folder: \\Ann\\Deleted Items": DELETED,
    "X-Keywords: $Forwarded $Junk": SPAM,
    "X-Keywords: \\Deleted": DELETED,
    "X-Mozilla-Keys: junk      ": SPAM,
    "X-Spam-Flag: YES": SPAM,
    "X-Spam-Status: Yes, score=9.1": SPAM,
    "X-Barracuda-Spam-Status: Yes": SPAM,
    "X-Bogosity: Spam, tests=bogofilter": SPAM,
    "X-MS-Exchange-Organization-SCL: 6": SPAM,
    "X-KLMS-AntiSpam-Status: spam": SPAM,
    "X-Spamd-Result: default: True [16.00 / 15.00]": SPAM,
    "X-Proofpoint-Spam-Details: rule=inbound_spam policy=inbound score=99": SPAM,
    "X-SES-Spam-Verdict: FAIL": SPAM,
    "X-UI-Filterresults: junk:10;": SPAM,
    "X-GMX-Antispam: 6 (nemesis text pattern profiler)": SPAM,
    "X-Gm-Spam: 1": SPAM,
    "X-Apple-Action: JUNK/Junk": SPAM,
    "X-Mozilla-Draft-Info: internal/draft; vcard=0": DRAFT,
    "X-Unsent: 1": DRAFT,
    "X-Status: T": DRAFT,
    "X-IMAP: 1136214245 0000000042": INTERNAL,
}


@pytest.mark.parametrize(("headers", "remark"), MARKS.items())
def test_a_marked_mail_is_left_out_and_counted(headers: str, remark: Remark) -> None:
    mailbox = make_mailbox(make_mail(headers, "secret"), make_mail())

    assert read(mailbox, "a.mbox") == Result([TEXT], {remark: 1})
    assert read(make_mail(headers, "secret").replace(b"\n", b"\r\n")) == Result([], {remark: 1})


@pytest.mark.parametrize(
    "headers",
    [
        "X-Mozilla-Status: 8011\nX-Mozilla-Status2: 10000000\nX-Mozilla-Keys: nonjunk",
        "Status: RO\nX-Status: AF",
        "Status: Delivered",
        "X-Evolution: 00000002-0030",
        'X-Gmail-Labels: Inbox,Trash collection,"Paper, bin",Law/Drafts',
        "X-Keywords: NonJunk\nX-Spam-Flag: YES",
        "X-Spam-Status: No, score=0.1\nX-Spam-Checked: yes\nX-MS-Exchange-Organization-SCL: -1",
        "Received: by example.org\nX-Mozilla-Draft-Info: internal/draft",
        "X-Report-Spam: spam@example.org",
        "X-Proofpoint-Spam-Details: rule=inbound_notspam policy=inbound\nX-UI-Filterresults: notjunk:1;",
        "X-GMX-Antispam: 0 (Mail was not recognized as spam)\nX-Gm-Spam: 0\nX-KLMS-AntiSpam-Status: not_detected",
        "X-IMAPbase: 1136214245 0000000042",
    ],
)
def test_other_flags_discard_nothing(headers: str) -> None:
    assert read(make_mail(headers)) == Result([TEXT])


@pytest.mark.parametrize(
    ("path", "remark"),
    [
        ("/mail/Trash.mbox", IN_DISCARDED_FOLDER),
        ("/mail/INBOX.Junk-2023.mbox", IN_DISCARDED_FOLDER),
        ("/mail/Entw&APw-rfe.mbox", IN_DISCARDED_FOLDER),
        ("/mail/Gelo\u0308schte Elemente/Work/1.eml", IN_DISCARDED_FOLDER),
        ("/mail/Unsent Messages.mbox", IN_DISCARDED_FOLDER),
        ("/mail/Junk E-mail/1.eml", IN_DISCARDED_FOLDER),
        ("/mail/Drafts.sbd/Old.sbd/Work.mbox", IN_DISCARDED_FOLDER),
        ("/mail/.Spam/cur/1.eml", IN_DISCARDED_FOLDER),
        ("/mail/cur/1.host:2,ST.eml", DELETED),
        ("/mail/cur/1.host!2,DS.eml", DRAFT),
    ],
)
def test_mail_is_discarded_by_its_path(path: str, remark: Remark) -> None:
    assert read(make_mailbox(make_mail()), path) == Result([], {remark: 1})


@pytest.mark.parametrize("path", ["/mail/Spam.eml", "/drafts/mail/a.mbox", "/Trash talk.mbox", "/cur/1.host:2,RS.eml"])
def test_other_paths_discard_nothing(path: str) -> None:
    assert read(make_mailbox(make_mail()), path) == Result([TEXT])

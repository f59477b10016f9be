"""Recognises mail that is deleted, spam or an unsent draft.

Mail programs keep such mail in the mailbox and mark it in a header, each in its own way, or move it to a folder whose
name is in the user's language.
"""

import re
import unicodedata
from collections import Counter
from functools import lru_cache
from pathlib import PurePath

from peers.documents.mail.folder_names import DRAFT_NAMES, SPAM_NAMES, TRASH_NAMES
from peers.documents.mail.headers import Headers, decode_header
from peers.documents.mail_indexes import MAILDIR_FOLDERS
from peers.documents.remarks import Remark

DELETED = Remark("deleted mails are left out", is_routine=True)
SPAM = Remark("mails that are marked as spam are left out", is_routine=True)
DRAFT = Remark("drafts of mails are left out", is_routine=True)
INTERNAL = Remark("messages in which a mail server keeps a folder's internal data are left out", is_routine=True)
IN_DISCARDED_FOLDER = Remark(
    "mails in a mailbox or folder with a name such as Trash, Junk or Drafts are left out", "rename it if you want them"
)

_MOZILLA_EXPUNGED = 0x0008
_MOZILLA_IMAP_DELETED = 0x0020_0000
_EVOLUTION_FLAGS = {0x02: DELETED, 0x04: DRAFT, 0x80: SPAM}
_MOZILLA_FLAGS = re.compile(r"([0-9a-fA-F]{1,8})\b")
_EVOLUTION_UID_AND_FLAGS = re.compile(r"[0-9a-fA-F]+-([0-9a-fA-F]{1,8})\b")
_STATUS_LETTERS = re.compile(r"[ADFGHIKNOPQRSTUW$ ]{1,12}")
"""Other programs use a header of the same name for words such as "Delivered"."""

_LABEL_HEADERS = ("x-gmail-labels", "x-gm-labels", "x-label", "x-folder")
_LABEL = re.compile(r'"([^"]*+)"|([^,"]++)')
_SYSTEM_FOLDER = re.compile(r"^(?:\[[^\]]*+\]|INBOX)[/.]", re.IGNORECASE)
_KEYWORD_HEADERS = ("x-keywords", "x-mozilla-keys", "x-imap-flags", "x-gm-labels")
_KEYWORDS = {"deleted": DELETED, "trash": DELETED, "junk": SPAM, "spam": SPAM, "phishing": SPAM, "draft": DRAFT}
_NOT_SPAM_KEYWORDS = ("nonjunk", "notjunk")

_SPAM_HEADER = re.compile(
    r"x-(?!not?-|report-)(?:\w+-){0,3}(?:spam|junk)(?:-?(?:flag|status|result|verdict))?"
    r"|x-(?:\w+-){0,3}antispam-status"
    r"|x-(?:bogosity|dspam-result|crm114-status|spambayes-classification)"
)
_SPAM_VERDICT = re.compile(r"(?:yes|true|spam)\b", re.IGNORECASE)
_OTHER_SPAM_VERDICTS = {
    "x-ms-exchange-organization-scl": re.compile(r"^[5-9]$"),
    "x-forefront-antispam-report": re.compile(r"\bSFV:(?:SPM|SKS|SKB|BLK)\b"),
    "x-microsoft-antispam-mailbox-delivery": re.compile(r"\bdest:J\b"),
    "x-rspamd-action": re.compile(r"^(?:add header|rewrite subject|reject)"),
    "x-spamd-result": re.compile(r"^default: True\b"),
    "x-proofpoint-spam-details": re.compile(r"^rule=(?:\w+_)?spam"),
    "x-ses-spam-verdict": re.compile(r"^FAIL\b"),
    "x-ui-filterresults": re.compile(r"^junk\b"),
    "x-gmx-antispam": re.compile(r"^[1-9]"),
    "x-gm-spam": re.compile(r"^1"),
    "x-apple-action": re.compile(r"^JUNK\b"),
    "x-yahoofilteredbulk": re.compile(r"."),
    "subject": re.compile(r"^(?:\*{3,5} ?SPAM ?\*{3}|\[SPAM\]|\{Spam\??\})", re.IGNORECASE),
}
_DRAFT_MARKS = {
    "x-mozilla-draft-info": re.compile(r""),
    "x-unsent": re.compile(r"^1"),
    "x-uniform-type-identifier": re.compile(r"^com\.apple\.mail-draft"),
    "x-mutt-fcc": re.compile(r""),
}
_INTERNAL_SUBJECT = b"DON'T DELETE THIS MESSAGE -- FOLDER INTERNAL DATA"

_MAILDIR_FLAGS = re.compile(r"[:;!]2,([A-Za-z]*)")
_MAIL_FOLDER_ENDINGS = (".sbd", ".mbox")
_IMAP_UTF7 = re.compile(r"&([A-Za-z0-9+,]+)-")


def _normalise(name: str) -> str:
    """Return a name without its letter case, its punctuation and any numbers, such as that of "Trash-2023"."""
    folded = unicodedata.normalize("NFC", name).replace("İ", "i").casefold()
    return re.sub(r"[\s\d_()\[\]\\$-]+", " ", folded).strip()


_REMARKS_BY_NAME = {
    _normalise(name): remark
    for names, remark in ((TRASH_NAMES, DELETED), (SPAM_NAMES, SPAM), (DRAFT_NAMES, DRAFT))
    for name in names.split(",")
}


@lru_cache(maxsize=1)  # Each mail of a mailbox asks again.
def discarded_by_path(path: str, *, is_mailbox: bool) -> Remark | None:
    """Return why a file's name or folder makes all its mail discarded, or None if it does not."""
    file = PurePath(path)
    if flags := _MAILDIR_FLAGS.search(file.name):
        if "T" in flags[1]:
            return DELETED
        if "D" in flags[1]:
            return DRAFT
    if is_mailbox and _classify_folder(file.name):
        return IN_DISCARDED_FOLDER

    folders = [folder for folder in reversed(file.parent.parts) if folder not in MAILDIR_FOLDERS]
    for distance, folder in enumerate(folders):
        remark = _classify_folder(folder)
        # A folder "drafts" or "bin" far above the file is rarely one of a mail program, whereas "Trash" may be.
        is_trash = remark is DELETED and folder != "bin"
        if remark and (distance == 0 or is_trash or folder.endswith(_MAIL_FOLDER_ENDINGS)):
            return IN_DISCARDED_FOLDER
    return None


def _classify_folder(name: str) -> Remark | None:
    """Classify a name such as "Trash.mbox.gz", "INBOX.Junk" or "Entw&APw-rfe", in which dots separate levels."""
    decoded = _IMAP_UTF7.sub(lambda run: f"+{run[1]}-".replace(",", "/").encode().decode("utf-7", "replace"), name)
    return _classify_names(decoded.split("."))


def _classify_names(names: list[str]) -> Remark | None:
    for name in names:
        if remark := _REMARKS_BY_NAME.get(_normalise(name)):
            return remark
    return None


def discarded_by_headers(headers: Headers) -> Remark | None:
    """Return why a mail's headers mark it as discarded, or None if they do not."""
    if "x-imap" in headers or headers.first("subject").startswith(_INTERNAL_SUBJECT):
        return INTERNAL
    keywords = _find_keywords(headers)
    return (
        _by_flag_bits(headers)
        or _by_status_letters(headers)
        or _by_labels(headers)
        or next((remark for keyword, remark in _KEYWORDS.items() if keyword in keywords), None)
        or _by_spam_filter(headers, keywords)
        or _by_draft_mark(headers)
    )


def may_be_marked_elsewhere(headers: Headers) -> bool:
    """Return whether Thunderbird has stored a mail. It keeps its junk marks in an index, which a copy may lack."""
    return "x-mozilla-status" in headers and _find_keywords(headers).isdisjoint(_NOT_SPAM_KEYWORDS)


def _by_flag_bits(headers: Headers) -> Remark | None:
    """Read the flags of Thunderbird and Evolution."""
    if _read_bits(headers, "x-mozilla-status", _MOZILLA_FLAGS) & _MOZILLA_EXPUNGED:
        return DELETED
    if _read_bits(headers, "x-mozilla-status2", _MOZILLA_FLAGS) & _MOZILLA_IMAP_DELETED:
        return DELETED
    evolution_bits = _read_bits(headers, "x-evolution", _EVOLUTION_UID_AND_FLAGS)
    for bit, remark in _EVOLUTION_FLAGS.items():
        if evolution_bits & bit:
            return remark
    return None


def _read_bits(headers: Headers, name: str, pattern: re.Pattern[str]) -> int:
    bits = 0
    for value in headers.texts(name):
        if found := pattern.match(value):
            bits |= int(found[1], 16)
    return bits


def _by_status_letters(headers: Headers) -> Remark | None:
    """Read the flags of mutt, Pine, Dovecot and KMail."""
    values = headers.texts("status") + headers.texts("x-status")
    letters = "".join(value for value in values if _STATUS_LETTERS.fullmatch(value))
    if "D" in letters:
        return DELETED
    # KMail uses the same letter for a mail with an attachment, which has then been received or sent.
    if "T" in letters and "S" not in letters and "received" not in headers:
        return DRAFT
    return None


def _by_labels(headers: Headers) -> Remark | None:
    """Read the labels of Gmail, and the folders that exporting programs note, such as "[Imap]/Trash"."""
    for name in _LABEL_HEADERS:
        for value in headers.values.get(name, []):
            labels = decode_header(value, "", "", Counter())
            for quoted, bare in _LABEL.findall(labels.replace("،", ",").replace("、", ",")):
                label = _SYSTEM_FOLDER.sub("", (quoted or bare).strip())
                # Only the first level of a label counts, because "Law/Drafts" is the user's own.
                levels = label.split("\\") if name == "x-folder" else label.split("/")[:1]
                if remark := _classify_names(levels):
                    return remark
    return None


def _find_keywords(headers: Headers) -> set[str]:
    """Return a mail's IMAP flags and keywords in lower case, without their "$" or backslash."""
    keywords: set[str] = set()
    for name in _KEYWORD_HEADERS:
        for value in headers.texts(name):
            keywords.update(re.findall(r"[\w-]+", value.lower()))
    return keywords


def _by_spam_filter(headers: Headers, keywords: set[str]) -> Remark | None:
    """Read the verdict of a spam filter, unless the recipient has overruled it."""
    if not keywords.isdisjoint(_NOT_SPAM_KEYWORDS):
        return None
    for name in headers.values:
        if _SPAM_HEADER.fullmatch(name) and any(_SPAM_VERDICT.match(value) for value in headers.texts(name)):
            return SPAM
    return SPAM if _has_any(headers, _OTHER_SPAM_VERDICTS) else None


def _by_draft_mark(headers: Headers) -> Remark | None:
    """Read the marks of unsent mail. Some programs fail to remove them on sending, so a received mail is no draft."""
    return DRAFT if "received" not in headers and _has_any(headers, _DRAFT_MARKS) else None


def _has_any(headers: Headers, patterns_by_name: dict[str, re.Pattern[str]]) -> bool:
    return any(pattern.search(value) for name, pattern in patterns_by_name.items() for value in headers.texts(name))

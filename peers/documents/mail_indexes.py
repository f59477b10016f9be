"""Notices the files in which mail programs keep marks such as "junk" or "deleted", apart from the mail itself.

They are not read. No policy labels them and no digest covers them, so the text that is learnt must not depend on them.
This runs outside the parser process, which sees nothing of the folder.
"""

import os
from pathlib import Path

from peers.documents.remarks import Remark

MARKED_ELSEWHERE = Remark(
    "mails whose text is kept, although their mail program may have marked them as junk or deleted in another file",
    "delete the junk in that program, and compact the folder before you copy it",
)
MAILDIR_FOLDERS = ("cur", "new", "tmp")

_INDEXES_BESIDE_MAILBOX = (
    "{}.msf",  # Thunderbird and SeaMonkey
    "{}.ev-summary",  # Evolution
    "{}.cmeta",  # Evolution
    ".{}.index",  # KMail
    "{}.toc",  # Eudora
    ".imap/{}",  # Dovecot
)
_INDEXES_IN_FOLDER = (
    "folders.db",  # Evolution
    "dovecot-keywords",
    "courierimapkeywords",
    ".claws_mark",
    ".sylpheed_mark",
    ".mh_sequences",
    ".notmuch",
)


def has_index(path: Path) -> bool:
    """Return whether a mail program has left an index for this mail or mailbox."""
    folder = path.parent.parent if path.parent.name in MAILDIR_FOLDERS else path.parent
    # "Inbox" may have become "Inbox.mbox" or "Inbox.mbox.gz". For single mails, the folder is the mailbox.
    names = {path.name, path.stem, Path(path.stem).stem}
    candidates = [folder / name for name in _INDEXES_IN_FOLDER]
    for pattern in _INDEXES_BESIDE_MAILBOX:
        candidates += [path.parent / pattern.format(name) for name in names]
        candidates.append(folder.parent / pattern.format(folder.name))
    # Unlike `Path.exists`, this raises no error where a sandbox denies access.
    return any(map(os.path.exists, candidates))

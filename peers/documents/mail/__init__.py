"""Extracts what the recipient of a mail has read: its subject and its body. Begin with `reader.py`."""

from peers.documents.mail.mbox import StoredMail
from peers.documents.mail.reader import MailReader, mails, single_mail

__all__ = ["MailReader", "StoredMail", "mails", "single_mail"]

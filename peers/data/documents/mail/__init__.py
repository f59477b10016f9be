"""Extracts what the recipient of a mail has read: its subject and its body. Begin with `reader.py`."""

from peers.data.documents.mail.mbox import StoredMail
from peers.data.documents.mail.reader import MailReader, mails, single_mail

__all__ = ["MailReader", "StoredMail", "mails", "single_mail"]

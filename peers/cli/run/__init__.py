"""`tapestry run`: founders and members steer a run, from any machine.

Every command finds its invite and key (`access.py`), and visits the run (`visit.py`). Most build a signed document, and
either put it in force (`enacting.py`) or leave it there as a proposal that others sign with `tapestry run sign`.
"""

import typer

from peers.cli.run import ban, expel, finish, members, rekey, restart, set_, sign, trust

app = typer.Typer(description="Steer a run as its founder or a member, from any machine.")
app.command("set")(set_.set_)
app.command("trust")(trust.trust)
app.command("ban")(ban.ban)
app.command("rollback")(restart.rollback)
app.command("finish")(finish.finish)
app.command("recover")(restart.recover)
app.command("invite")(members.invite)
app.command("leave")(members.leave)
app.command("expel")(expel.expel)
app.command("rekey")(rekey.rekey)
app.command("sign")(sign.sign)

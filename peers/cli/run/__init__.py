"""`tapestry run`: founders and members steer a run, from any machine. All commands share `visit.py`."""

import typer

from peers.cli.run import ban, finish, restart, set_, sign

app = typer.Typer(help="Steer a run that you founded, from any machine.")
app.command("set")(set_.set_)
app.command("ban")(ban.ban)
app.command("rollback")(restart.rollback)
app.command("finish")(finish.finish)
app.command("recover")(restart.recover)
app.command("sign")(sign.sign)

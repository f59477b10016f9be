"""`tapestry run`: founders and members steer a run, from any machine. Each command has a file; `visit.py` is shared."""

import typer

from peers.cli.run import ban, finish, recover, rollback, set_, sign

app = typer.Typer(help="Steer a run that you founded, from any machine.")
app.command("set")(set_.set_)
app.command("ban")(ban.ban)
app.command("rollback")(rollback.rollback)
app.command("finish")(finish.finish)
app.command("recover")(recover.recover)
app.command("sign")(sign.sign)

"""The summary that a member reads before it signs. All of it comes from the charter, which the fingerprint covers."""

from datetime import UTC, datetime

from peers.cli.charter.text import size_in_words
from swarm.charter.countries import name_of
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter, QualityVotes, SecureSum
from swarm.governance.invitations import fingerprint
from swarm.governance.wording import some

_MOST_SPELT = 8


def terms(rules: Rules, country: str) -> list[str]:
    """At most twelve lines, for a member in this country."""
    charter, voters = rules.charter, rules.voters
    model, founders, epsilon = charter.model, charter.founders, charter.privacy.epsilon
    members = some(each.name for each in charter.members if each.key in voters)
    origin = ", ".join(filter(None, (model.origin.partition("@")[0], model.licence)))
    update = "gradients" if charter.training.mode == "gradient" else "model updates"
    votes = ", votes on the model's quality" * isinstance(charter.quality, QualityVotes)
    is_masked = isinstance(charter.aggregation, SecureSum)
    rows = {
        "run": f"{charter.run.name}, until {datetime.fromtimestamp(charter.run.expires, UTC):%Y-%m-%d}",
        "members": members + "; anybody may also join as a volunteer" * charter.admits_volunteers,
        "countries": _countries(charter.jurisdictions),
        "model": size_in_words(model) + (f", from {origin}" if origin else ""),
        "leaves": f"{update}{votes}, your address, and figures such as speed and loss; never your text or keys",
        "updates": _readers(charter, country),
        "the result": f"goes to all; differential privacy protects your records, with epsilon {epsilon:g}"
        if epsilon
        else "goes to all, and may repeat passages of your text unless your policy asks for differential privacy",
        "changes": f"{rules.threshold} of {len(voters)} members can change who takes part, "
        f"{'' if is_masked else 'who reads updates, '}the voting, the weights, the rate and the end",
        "rollbacks": f"need {founders.threshold} of the {len(founders.keys)} founding members, even if some have left",
        "fixed": f"the model{', the masking' * is_masked}{', epsilon' * bool(epsilon)} and your own policy. "
        "You can leave at any time, with the model",
        "fingerprint": fingerprint(rules.digest),
    }
    return [f"  {name:12}{text}" for name, text in rows.items()]


def _countries(codes: tuple[str, ...]) -> str:
    """Names all of them, since the law may forbid a single one."""
    return ", ".join(map(name_of, codes)) if len(codes) <= _MOST_SPELT else " ".join(codes)


def _readers(charter: Charter, country: str) -> str:
    if isinstance(charter.aggregation, SecureSum):
        return "are masked: others see only the sum of at least three members"
    if charter.reduce.single_update_may_cross:
        return "are not masked: peers in all countries can read yours"
    region = next((each.jurisdictions for each in charter.regions if country in each.jurisdictions), (country,))
    abroad = f"; others see sums of at least {charter.reduce.least_members} members" * (len(charter.regions) > 1)
    return f"are not masked: peers in {_countries(region)} can read yours{abroad}"

"""Writes HOW_TO_RESTORE.md, the instructions inside the bundle that a leaving peer takes along.

The text is for somebody who has only the bundle. It lists the files, and says how to check them and continue from them.
"""

from collections.abc import Sequence

from peers.data.tokenizer import TOKENIZER_FOLDER
from peers.models.card import as_code
from peers.provenance.withdrawn import AssessedWithdrawal
from peers.terminal.figures import format_size
from peers.tools.exit.manifest import Leaving
from peers.tools.lineage.describe import NOT_KNOWN
from peers.tools.lineage.notices import markdown_section
from swarm.charter.model import Model
from swarm.version import DISTRIBUTION

_GUIDE = """# How to use this bundle

Somebody who took part in training one shared model together with others has left, and this is what they took along.
{completeness} It was made by `tapestry exit` of {distribution} {leaving.code.version}.

- Run: {base.run_name}, run id `{base.run_id}`
- Peer: `{leaving.peer}`
- Shared Base: round {base.round}, state digest `{base.state}`
- {key}
- {passport}

**Keep it private.** `state/trained.jsonl` and the policies name the data sets that were trained on, and builds may be
made from private data.

{withdrawals}## What is in it

| path | what |
| --- | --- |
| `manifest.dsse.json` | every file with its size and digests, signed by the peer (in-toto statement, DSSE envelope) |
| `keys.json` | public keys of the run, and what each is: founder, member, peer; a peer id contains its key |
| `state/charter.toml`, `state/governance/` | the rules, signed by the founders, and the members' amendments |
| `state/records/` | what each round decided, with the votes; each follows from the one before it, or the charter |
| `state/snapshots/` | the Shared Base and the outer optimiser's state (safetensors: `base`, `outer.0`; F32 or BF16) |
| `state/results/` | means of rounds, from which later states are made again |
| `state/shared-base/` | the Shared Base as a model folder with its signed statement |
{tokenizer_row}| `builds/` | the member's own models, each with its signed statement and its policies |
| `state/ledger.jsonl`, `state/heads.jsonl` | every byte that left this peer, and the heads it signed over that ledger |
| `state/receipts/`, `state/witness/` | what others countersigned for this peer and the heads it holds of others |
| `state/passports.jsonl` | the passports that callers showed, by which an audit names the recipients |
| `state/trained.jsonl` | what this peer trained on, session by session |
| `state/withdrawn.jsonl` | names and digests of the data that its member has withdrawn, if any; not the text |
| `state/policies/` | the policies that labelled the data, each by the digest that `trained.jsonl` names it by |
| `passport.json` | the peer's passport, if the state folder had it or it was given |

The file is a plain tar: `tar xf BUNDLE` unpacks it without any program of ours, and the models load with `transformers`
or any reader of safetensors.

## Check it

On any machine with `pip install {distribution}`, without network:

    tapestry exit verify BUNDLE --run-id {base.run_id}

Get the run id from somebody you trust, not from this file. What is checked: the charter has that id and its founders'
signatures; every record follows from it by the votes of its quorum; the state is the one they signed; the ledger is the
one its heads were signed over; each policy is the one that its digest names; every file is the one in the manifest.

## Continue from it

    tapestry exit restore BUNDLE --run-id {base.run_id} --out FOLDER

checks it all and unpacks it. Then, as the same peer:

    tapestry join --join MULTIADDR --state FOLDER/state --identity KEY --passport PASSPORT --data DATA{adopt}

MULTIADDR is the address of any peer or bootstrap node of the run. KEY is the peer's key file{key_hint}.
Never start one peer in two places: if the original has kept running since this bundle was made, take a new key, a new
passport and a copy of FOLDER/state without `acceptor`, `ledger.jsonl`, `ledger.tree`, `heads.jsonl`, `receipts`,
`trained.jsonl` and `identity.key`.

Or leave the run behind: `state/shared-base/` and `builds/` are models like any other.
{frozen}"""
_GUIDE_TO_FROZEN_WEIGHTS = """
## The frozen weights

This run trains a LoRA adapter. `state/shared-base/` is that adapter, and peft loads it on the frozen model:

- {origin}, licence {licence}: {size}, digest `{digest}`

These weights are not in the bundle. A restored peer fetches them from the Hugging Face hub or from other peers.
To need neither, keep the folder `frozen` of the peer's state folder, and put it into FOLDER/state.
Then `tapestry export FOLDER/state --out DIR` writes the merged model.
"""
_WITHOUT_SHARED_BASE = """\
**It lacks the Shared Base** (`state/snapshots/` and `state/shared-base/`), because the state folder had no checkpoint.
What this file says about checking, exporting or using that model therefore does not apply.
A restored peer fetches the model from the run, and so does `tapestry export INVITE --out FOLDER`."""
_TOKENIZER_ROW = f"| `state/{TOKENIZER_FOLDER}/` | the tokenizer of the checkpoint that the run began from |\n"


def format_guide(
    leaving: Leaving,
    model: Model,
    withdrawals: Sequence[AssessedWithdrawal],
    *,
    has_shared_base: bool,
    has_passport: bool,
) -> bytes:
    """Return the instructions that go into a bundle, for the model that the charter describes."""
    completeness = "The model and its records are complete: nothing has to be fetched from other peers."
    frozen = ""
    if model.is_adapter:
        completeness = "The model lacks only its frozen weights (see the last section)."
        frozen = _GUIDE_TO_FROZEN_WEIGHTS.format(
            origin=as_code(model.origin),
            licence=as_code(model.licence) if model.licence else NOT_KNOWN,
            size=format_size(model.adapter.frozen_bytes),
            digest=model.adapter.frozen_digest,
        )
    if not has_shared_base:
        completeness = _WITHOUT_SHARED_BASE

    if leaving.has_private_key:
        key = "It holds the peer's private key (`state/identity.key`): whoever has this file can act as that peer."
        key_hint = " (here `FOLDER/state/identity.key`, found by itself)"
    else:
        key = "It holds no private key."
        key_hint = ", which is not in this bundle"

    if has_passport:
        passport = "It holds the peer's passport (`passport.json`)."
    else:
        passport = "It holds no passport. A volunteer needs none, and any other peer needs its own or a new one."

    needs_adopt = model.tokenizer_digest and not model.is_adapter
    return _GUIDE.format(
        distribution=DISTRIBUTION,
        leaving=leaving,
        base=leaving.base,
        tokenizer_row=_TOKENIZER_ROW if model.tokenizer_digest else "",
        adopt=f" --adopt FOLDER/state/{TOKENIZER_FOLDER}" if needs_adopt else "",
        completeness=completeness,
        frozen=frozen,
        withdrawals=markdown_section(withdrawals, subject="the Shared Base"),
        key=key,
        key_hint=key_hint,
        passport=passport,
    ).encode()

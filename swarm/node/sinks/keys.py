"""Finds the key of a metrics service in the environment variables that its own library reads."""

from collections.abc import Mapping, MutableMapping
from urllib.parse import parse_qsl, urlsplit

WANDB_KEY = "WANDB_API_KEY"
TRACKIO_ADDRESS = "TRACKIO_SERVER_URL"
TRACKIO_TOKEN = "TRACKIO_WRITE_TOKEN"
HUGGING_FACE_TOKEN = "HF_TOKEN"
KEY_VARIABLES = (WANDB_KEY, TRACKIO_ADDRESS, TRACKIO_TOKEN, HUGGING_FACE_TOKEN)
_TOKEN_PARAMETER = "write_token"
_SPACES_DOMAIN = ".hf.space"


def key_of(kind: str, environment: Mapping[str, str]) -> str:
    """Return the key for a kind of service, or an empty string if there is none."""
    if kind == "wandb":
        return environment.get(WANDB_KEY, "")

    address = environment.get(TRACKIO_ADDRESS, "")
    if is_space(address):
        return environment.get(HUGGING_FACE_TOKEN, "")
    query = dict(parse_qsl(urlsplit(address).query))
    if _TOKEN_PARAMETER in query:
        return query[_TOKEN_PARAMETER]
    return environment.get(TRACKIO_TOKEN, "")


def is_space(address: str) -> bool:
    """Return whether an address belongs to a server in a Hugging Face Space."""
    host = urlsplit(address).hostname
    return host is not None and host.endswith(_SPACES_DOMAIN)


def take_keys(environment: MutableMapping[str, str]) -> dict[str, str]:
    """Remove the variables that may contain keys from an environment, and return them."""
    return {name: environment.pop(name) for name in KEY_VARIABLES if name in environment}

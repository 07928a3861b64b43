"""The value types of configuration keys, with their limits and validators."""

from typing import Annotated, Literal
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field
from pydantic_core import PydanticCustomError

from psyche_p2p.common.ids import PeerId, public_key_from_peer_id
from psyche_p2p.common.text import is_printable
from psyche_p2p.config.optimizers import BIT_WIDTHS, COARSE_BITS

MAX_INTEGER = 2**53 - 1
"""The largest integer that every JSON parser reads exactly."""
MAX_SPEED_RATIO = 1 << 20
MAX_FLOAT = 1e18
MAX_GRAD_NORM = 1e6
MAX_CREDITS = 4096
MAX_BLOB_BYTES = 1 << 40
MAX_TEMPLATE_CHARACTERS = 1 << 16
MAX_ROW_BYTES = 1 << 20


def _require_peer_id(value: str) -> str:
    try:
        public_key_from_peer_id(PeerId(value))
    except ValueError as error:
        raise PydanticCustomError("peer_id", "must be a peer id (12D3KooW...)") from error
    return value


def _require_file_pattern(value: str) -> str:
    if value.startswith("/") or ".." in value.split("/") or not is_printable(value):
        raise PydanticCustomError("file_pattern", "must be a relative path or pattern without '..'")
    return value


def _require_mirror(value: str) -> str:
    """Validate a mirror URL. File names are appended to it, so it has no query or fragment."""
    try:
        parts = urlsplit(value)
        is_usable = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_usable = False
    if not is_usable or "@" in parts.netloc or parts.query or parts.fragment:
        raise PydanticCustomError("mirror", "must be the http:// or https:// URL of a directory")
    if not value.isascii() or not value.isprintable() or " " in value:
        raise PydanticCustomError("mirror", "must be ASCII, with anything else percent-encoded")
    return value


def _require_bit_width(value: float) -> float:
    if value and value not in BIT_WIDTHS:
        raise PydanticCustomError("bits", "must be whole, or {coarse}", {"coarse": COARSE_BITS})
    return value


def require_printable(value: str) -> str:
    if not is_printable(value):
        raise PydanticCustomError("printable", "must be one line of printable text")
    return value


def require_printable_lines(value: str) -> str:
    if not is_printable(value.replace("\n", "").replace("\t", "")):
        raise PydanticCustomError("printable", "must have no control or invisible characters")
    return value


TokenId = Annotated[int, Field(ge=0, lt=1 << 24)]
Count = Annotated[int, Field(ge=0, le=MAX_INTEGER)]
Positive = Annotated[int, Field(ge=1, le=MAX_INTEGER)]
Fraction = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]
PositiveFloat = Annotated[float, Field(gt=0, le=MAX_FLOAT, allow_inf_nan=False)]
NonNegativeFloat = Annotated[float, Field(ge=0, le=MAX_FLOAT, allow_inf_nan=False)]
Decay = Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False)]
Bits = Annotated[float, Field(ge=0, le=8), AfterValidator(_require_bit_width)]
Seconds = Annotated[float, Field(gt=0, le=10 * 365 * 86400, allow_inf_nan=False)]
HashText = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
PeerIdText = Annotated[str, AfterValidator(_require_peer_id)]
PeerIds = Annotated[tuple[PeerIdText, ...], Field(strict=False, max_length=256)]
FilePattern = Annotated[
    str, Field(min_length=1, max_length=512), AfterValidator(_require_file_pattern)
]
MirrorAddress = Annotated[str, Field(max_length=512), AfterValidator(_require_mirror)]
Name = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9._-]{0,63}$")]

RewardName = Literal["exact-match", "last-number", "choice", "tags", "length", "json", "own"]
RewardWeight = Annotated[float, Field(ge=-1e3, le=1e3, allow_inf_nan=False)]
_LAYER_TENSOR = r"model\.layers\.(\*|[0-9]{1,4}(,[0-9]{1,4}){0,1023})\.[A-Za-z0-9_.]{1,256}"
_SIZES = r"( [1-9][0-9]{0,8}){0,8}"
_ROLE = r"( linear| transposed| frozen| router)?"
TensorLine = Annotated[
    str, Field(pattern=rf"^({_LAYER_TENSOR}{_SIZES}{_ROLE}|[A-Za-z0-9_.]{{1,256}}{_SIZES})$")
]
"""`NAME SIZE... [ROLE]`: a tensor's name, shape and role (`config/pretrained.py`)."""
_SINCE_5_18 = r"(5\.(1[89]|[2-9][0-9]|[1-9][0-9]{2})|[6-9]\.[0-9]{1,3})"
LibraryVersion = Annotated[str, Field(pattern=rf"^({_SINCE_5_18}\.[0-9a-z.+]{{1,32}})?$")]
"""A version of transformers that a peer may be told to install. Older ones execute a config's code.
"""
_TOKENIZER_FILE = (
    r"(generation_config|tokenizer|tokenizer_config|special_tokens_map|added_tokens|vocab)\.json"
    r"|tokenizer\.model|merges\.txt|chat_template\.jinja"
)
FileLine = Annotated[str, Field(pattern=rf"^({_TOKENIZER_FILE}) [1-9][0-9]{{0,8}} [0-9a-f]{{64}}$")]
"""Restricted to known tokenizer file names, because joining peers write these files to disk."""
_BASE_FILE = r"config\.json|model[A-Za-z0-9.-]{0,64}\.safetensors"
BaseFileLine = Annotated[str, Field(pattern=rf"^({_BASE_FILE}) [1-9][0-9]{{0,15}} [0-9a-f]{{64}}$")]
_WORD = r"[A-Za-z0-9][A-Za-z0-9._-]{0,95}"
HubName = Annotated[str, Field(pattern=rf"^({_WORD}(/|$)){{0,2}}$")]
HubRevision = Annotated[str, Field(pattern=rf"^{_WORD}$")]
HUB_HEADER_BYTES = 1024  # 256 int32 values: the magic number, the version, the token count, zeros
MAX_HUB_FILES = 5000  # so many pins of the longest names fit in a configuration
HubFileLine = Annotated[str, Field(pattern=rf"^{_WORD}\.bin [1-9][0-9]{{0,9}} [0-9a-f]{{64}}$")]

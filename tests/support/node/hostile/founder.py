"""A hostile founder: seeded mutations of working runs and of all the files that they name.

A random change alone is nearly always stopped by a hash or by a rule between keys. So after
mutating, the founder usually repairs the run as an attacker would: it derives the declared sizes
from the model's config.json again, and pins the mutated manifest and files.
"""

import copy
import json
import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

from safetensors.torch import save

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import ModelConfig, canonical_bytes, decode_run_config
from psyche_p2p.config.canonical import _to_canonical
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.manifest import (
    BlockHasher,
    Manifest,
    ManifestEntry,
    digest_of_blocks,
    encode_manifest,
)
from psyche_p2p.model.nn.hf_config import check_config
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.lora import without_adapter
from tests.support.config.published import NO_FILES
from tests.support.coordinator.world import identity, make_config
from tests.support.model.pretrained_models import (
    FAMILIES,
    LORA_FAMILIES,
    UNTIERED_FAMILIES,
    choose_settings,
)

TOKENS = bytes(byte for token in range(600) for byte in (token % 251, 0))
"""The content of every token file, on mirrors and in the operator's data directory."""
_MODEL_TYPES = (*FAMILIES, *UNTIERED_FAMILIES, *LORA_FAMILIES)
MODELS = ("scratch", "experts", "nanogpt", "plain", *_MODEL_TYPES, "lora", "lora", "lora")
DATA = ("builtin", "http", "http", "peers", "local", "mixture")
CODE = {"AutoConfig": "founder/code--theirs.Config", "AutoTokenizer": ["theirs.Tokenizer", None]}
DANGEROUS_KEYS: dict[str, Any] = {
    "auto_map": CODE,
    "trust_remote_code": True,
    "_attn_implementation_internal": "founder/kernel",
    "attribute_map": {"alias": "auto_map"},
    "per_layer_config": {"0": {"_attn_implementation": "founder/kernel"}},
    "quantization_config": {"quant_method": "eetq"},
    "backbone": "founder/model",
    "num_labels": 20_000_000,
    "custom_generate": "founder/code",
    "vocab_file": "/etc/passwd",
    "fast_tokenizer_files": ["../../tokenizer.5.0.json"],
}
_ESCAPES = ("../../../../secret.bin", "a/../../../../../new.bin", "link.bin", "linked/*.bin")
_PATHS = (
    *_ESCAPES,
    *("../secret.bin", "/etc/passwd", "**/*.bin", "**", "*", "*/../../*.bin", "*/secret.bin"),
    *("own.bin", "own.bin/own.bin", "a/b/c.bin", ".bin", "./a.bin", "a//b.bin", "~/a.bin", "."),
    *("theirs.py", "__init__.py", "theirs.pth", "manifest.txt", "manifest.txt/a.bin", "a**b"),
    *(
        "a.bin.blocks/b.bin",
        "a\0.bin",
        "a\\b.bin",
        "%2e%2e/a.bin",
        "a:b.bin",
        "//evil.example/a.bin",
    ),
    *("x" * 300 + ".bin", "d/" * 1500 + "a.bin", "ü.bin", "\ud800.bin", "[", ""),
)
_URLS = (
    *("http://127.0.0.1/", "http://localhost:8080/", "http://[::1]/", "http://0x7f.1/"),
    *("http://169.254.169.254/latest/", "http://[::ffff:10.0.0.1]/", "http://2130706433/"),
    *("http://nas.internal/", "http://rebind.example/", "https://other.example/", "http://[/"),
    *("http://other.example:81/data/", "http://mirror.example@other.example/", "http://a..b/"),
    *("https://cdn.hf.co/", "https://evilhf.co/", "file:///etc/", "ftp://other.example/"),
    *("http://mirror.example:99999/", "http://mirror.example:22/", "//other.example/", "/loop"),
    *("http://other.example\\.mirror.example/", f"http://{'a' * 70}.example/"),
)
_WORDS = (
    *_MODEL_TYPES,
    *("lightglue", "dpt", "founder/model", "founder/", "a/b/c", "\x1b[2J", "a\nb", "a" * 70_000),
    *("default", "linear", "dynamic", "yarn", "llama3", "longrope", "relu2", "gelu", "silu"),
    *("full_attention", "sliding_attention", "transformers", "custom", "nanogpt", "uint32-le"),
    *("builtin", "tokens", "parquet", "http", "mixture", "constant", "0" * 64),
    identity(1).peer_id,
)
_TENSORS = (
    *("model.layers.a 4", "model.layers.a.b 4", "model.layers.forward 4", "model.layers. 4"),
    *("model.layers.training.a 4", "model.layers.*.*.* 1", "a..b 4", "model.norm.weight 8"),
    *("model.layers.z 999999999999 999999999999", "model.layers.*.mlp.down_proj.weight 4"),
    *("model.layers.*.a 4 4 linear", "model.layers.0.a 999999999 8 8 frozen", "model.layers.*.a"),
    *("model.layers.*.mlp.gate.weight 4 4 router", "model.layers.9999.a 4 4 transposed"),
)
_LARGEST = {
    **dict.fromkeys(("num_layers", "num_hidden_layers", "head_dim"), 1024),
    **dict.fromkeys(("hidden_size", "max_position_embeddings"), 1 << 20),
    "vocab_size": 1 << 24,
    "intermediate_size": 1 << 22,
    "num_experts": 256,
}
_INTEGERS = (-1, 0, 1, 2, 3, 4, 7, 8, 16, 255, 256, 1023, 1024, 1 << 16, 1 << 20, 1 << 24, 1 << 40)
_FLOATS = (0.0, -1.0, 1e-300, 1e-9, 0.1, 0.25, 0.5, 0.999, 1.0, 2.0, 1e6, 1e18, float("inf"))
_OTHER_TYPES: tuple[Any, ...] = (None, True, 1, 0.5, "a", [], {}, [[[]]], {"a": {}}, 10**400)
_OPTIONAL_KEYS: dict[str, Any] = {
    "head_dim": 4,
    "num_key_value_heads": 1,
    "sliding_window": 4,
    "use_sliding_window": True,
    "layer_types": ["sliding_attention"],
    "no_rope_layers": [0],
    "attention_bias": True,
    "mlp_bias": True,
    "tie_word_embeddings": True,
    "partial_rotary_factor": 0.5,
    "rotary_pct": 0.5,
    "n_inner": 16,
    "hidden_act": "gelu",
    "rope_theta": 100.0,
    "rope_scaling": {"rope_type": "yarn", "factor": 2.0, "original_max_position_embeddings": 4},
    "rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 100.0},
}
_FREE_PROBES = ("activations", "fuses_attention")
"""No trainer compares these with its own, so a repair need not change them."""


@dataclass(frozen=True, slots=True)
class HostileRun:
    """All that a founder controls."""

    config: bytes
    web: dict[str, bytes]
    """The files on every web server and peer, by name."""
    redirect: str
    """If not empty, the servers that the run names redirect every request there."""
    tokenizer: dict[str, bytes]
    """The files that come with the weights."""


def make_run(seed: int) -> HostileRun:
    """Return the run of a seed: a working one with one to three mutations."""
    rng = random.Random(seed)
    run = _draw_run(rng)
    try:
        decode_run_config(run.config, "the run")
    except Exception:  # noqa: BLE001 - half of these runs still reach the joiner, which judges them
        return run if rng.random() < 0.5 else _draw_run(rng)
    return run


def _draw_run(rng: random.Random) -> HostileRun:
    draft = _draft(rng.choice(MODELS), rng.choice(DATA))
    for _ in range(rng.choice((1, 1, 1, 2, 2, 3))):
        _mutate(rng, draft)
    run = _publish(draft, repairs=rng.random() < 0.9)
    if rng.random() < 0.03:
        name = rng.choice(sorted(run.web))
        run.web[name] = _damage(rng, run.web[name])
    if rng.random() < 0.02:
        return HostileRun(_damage(rng, run.config), run.web, run.redirect, run.tokenizer)
    return run


def make_honest_run(model: str, data: str) -> HostileRun:
    """Return one of the runs that the mutations start from."""
    return _publish(_draft(model, data), repairs=True)


def _pretrained(family: str, **changes: Any) -> dict[str, Any]:
    return {"model_type": family} | choose_settings(family, **changes)


@cache
def _template() -> tuple[bytes, str]:
    """Return the first line of a canonical configuration, and the values of a tiny run."""
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_layers": 1, "max_tier": 0}
    config = make_config(model=sizes, data={"sequence_length": 8})
    return canonical_bytes(config).partition(b"\n")[0], json.dumps(config.model_dump())


def _draft(model: str, data: str) -> dict[str, Any]:
    config = json.loads(_template()[1])
    draft: dict[str, Any] = {"config": config, "redirect": ""}
    draft["manifest"] = {"encoding": "uint16-le", "files": [["own.bin", len(TOKENS)]]}
    place = {
        key: config["data"][key] for key in ("files", "mirrors", "token_bytes", "heldout_tail")
    }
    http = {"provider": "http", "mirrors": ["http://mirror.example/data/"]}
    local = {"provider": "tokens", "files": ["own.bin"]}
    parts = [
        place | http | {"name": "web", "weight": 2, "heldout": True, "has_token_weights": False},
        place | local | {"name": "a", "weight": 1, "heldout": True, "has_token_weights": False},
    ]
    config["data"] |= {
        "builtin": {},
        "http": http,
        "peers": local | {"serve_to_peers": True},
        "local": local,
        "mixture": {"provider": "mixture", "parts": copy.deepcopy(parts)},
    }[data]
    if data != "builtin":
        draft["tokenizer"] = {
            "generation_config.json": {"eos_token_id": [1], "temperature": 0.5},
            "special_tokens_map.json": {"eos_token": {"content": "</s>", "lstrip": False}},
            "tokenizer_config.json": {"tokenizer_class": "GPT2Tokenizer", "chat_template": "a"},
        }
    if model == "lora" or model in LORA_FAMILIES:
        family = draft["family"] = "qwen3" if model == "lora" else model
        draft["pretrained"] = _pretrained(family)
        draft["base"] = _pretrained(family)
        config["model"]["lora"]["rank"] = 2
        config["model"]["pretrained"]["name"] = "" if data == "peers" else "founder/base"
    elif model == "plain":
        draft["pretrained"] = _pretrained("llama", rope_parameters=None, head_dim=8)
    elif model in _MODEL_TYPES:
        draft["pretrained"] = _pretrained(model)
    else:
        config["model"] |= {
            "scratch": {"max_tier": 1},
            "experts": {"num_experts": 2},
            "nanogpt": {"architecture": "nanogpt", "bias": True},
        }[model]
    _derive_model(draft)
    return draft


def _derive_model(draft: dict[str, Any], kept_probes: tuple[str, ...] = ()) -> None:
    """Declare the sizes, tensors and probes that the draft's config.json really gives."""
    if "pretrained" not in draft:
        return
    model = draft["config"]["model"]
    found = check_config(draft["pretrained"], NO_FILES).model.model_dump(mode="json")
    described = found.pop("pretrained")
    if found["architecture"] == "transformers":
        draft["pretrained"]["architectures"] = json.loads(described["config"])["architectures"]
    described["probes"] |= {key: model["pretrained"]["probes"][key] for key in kept_probes}
    model |= {key: found[key] for key in found.keys() - {"lora", "max_tier", "init_std"}}
    model["pretrained"] |= {key: described[key] for key in ("tensors", "layers_path", "probes")}


@cache
def _base_weights(family: str) -> bytes:
    model = _draft(family, "builtin")["config"]["model"]
    return save(initial_state(without_adapter(ModelConfig.model_validate(model)), 0))


def _mutate(rng: random.Random, draft: dict[str, Any]) -> None:
    """Change one value. Most changes are to the parts that set-up acts on."""
    config = draft["config"]
    targets = [config, config.get("model"), config.get("data"), draft.get("pretrained")]
    targets += [draft.get(part) for part in ("pretrained", "manifest", "tokenizer", "base")]
    if rng.random() < 0.27:
        with suppress(KeyError, TypeError, AttributeError, ValueError):  # after another mutation
            rng.choice((_redirect, _rename, _enlarge, _add_tensors, _flood))(rng, draft)
        return
    target = rng.choice([target for target in targets if isinstance(target, dict) and target])
    container, key = rng.choice(list(_walk(target)))
    chance = rng.random()
    if target is draft.get("pretrained") and chance < 0.4:
        name = rng.choice(sorted(_OPTIONAL_KEYS))
        target[name] = copy.deepcopy(_OPTIONAL_KEYS[name])
        if rng.random() < 0.5:
            container, key = rng.choice(list(_walk({name: target[name]})))
            (target if key == name else container)[key] = _vary(rng, key, container[key])
    elif chance > 0.85 and isinstance(container, dict):
        name = rng.choice([*DANGEROUS_KEYS, "\x1b[2J\n", "k" * 50_000])
        container[name] = copy.deepcopy(DANGEROUS_KEYS.get(name, 1))
    elif chance > 0.82:
        del container[key]
    elif chance > 0.78:
        container[key] = copy.deepcopy(rng.choice(_OTHER_TYPES))
    else:
        container[key] = _vary(rng, key, container[key])


def _redirect(rng: random.Random, draft: dict[str, Any]) -> None:
    draft["redirect"] = rng.choice((*_URLS, "http://other.example:\x1b[2J/"))


def _rename(rng: random.Random, draft: dict[str, Any]) -> None:
    """Give the token file another path, in the manifest and in the run's patterns alike."""
    path, data = rng.choice(rng.choice((_ESCAPES, _PATHS))), draft["config"]["data"]
    draft["manifest"]["files"] = [[path, len(TOKENS)]]
    for place in (data, *data["parts"]):
        place["files"] = [path] if place["files"] else []


def _enlarge(rng: random.Random, draft: dict[str, Any]) -> None:
    """Set two sizes to their largest allowed values, since memory grows with their product."""
    model = draft.get("pretrained") or draft["config"]["model"]
    for key in rng.sample(sorted(model.keys() & _LARGEST.keys()), 2):
        model[key] = _LARGEST[key]
    if rng.random() < 0.2:
        draft["config"]["rounds"] |= {"global_batch_size": 1 << 40}


def _add_tensors(rng: random.Random, draft: dict[str, Any]) -> None:
    model = draft["config"]["model"]
    if model["architecture"] != "transformers":
        draft.update(_draft("qwen3", "builtin"))
        model = draft["config"]["model"]
    # A repair would derive the true tensors again.
    model["pretrained"]["config"] = json.dumps(draft.pop("pretrained"))
    model["num_layers"] = rng.choice((1, 1024))
    many = [f"model.layers.*.{'a' * 200}{number} 1" for number in range(1000)]
    model["pretrained"]["tensors"] += rng.choice((many, *([line] for line in _TENSORS)))


def _flood(rng: random.Random, draft: dict[str, Any]) -> None:
    """Add as many keys, mirrors or files as fit."""
    config = draft["config"]
    match rng.randrange(3):
        case 0:
            config["model"] |= {f"hidden_size_{number}": 1 for number in range(30_000)}
        case 1:
            config["data"]["mirrors"] *= 0
            config["data"]["mirrors"] += [f"http://10.0.0.{host}/{'a' * 400}" for host in range(64)]
        case _:
            draft["manifest"]["files"] += [[f"{number}.bin", 2] for number in range(20_000)]


def _walk(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield every container with each of its keys or indices."""
    if isinstance(value, (dict, list)):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from _walk(value[key])


def _vary(rng: random.Random, key: Any, value: Any) -> Any:
    """Return another value of the same type."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return rng.choice((value + 1, value * 2, value // 2, 2**53 - 1, *rng.sample(_INTEGERS, 4)))
    if isinstance(value, float):
        return rng.choice(_FLOATS)
    if isinstance(value, str):
        if value.startswith("http://"):
            return rng.choice(_URLS)
        if value.endswith(".bin"):
            return rng.choice(_PATHS)
        return rng.choice(_TENSORS if " " in value else rng.choice((_WORDS, _WORDS, _PATHS)))
    if isinstance(value, list):
        pool = {"mirrors": _URLS, "files": _PATHS, "tensors": _TENSORS}.get(key, _WORDS)
        item = [rng.choice(pool), len(TOKENS)] if value and type(value[0]) is list else None
        repeated = copy.deepcopy(value[:1]) * rng.choice((0, 2, 64, 5000))
        return rng.choice(
            ([*value, item or rng.choice(pool)], [item or rng.choice(pool)], repeated)
        )
    if value:
        container, inner = rng.choice(list(_walk(value)))
        container[inner] = _vary(rng, inner, container[inner])
    return value


def _damage(rng: random.Random, data: bytes) -> bytes:
    start = rng.randrange(len(data) + 1)
    return data[:start] + rng.choice((b"", b"\xff", b"[" * 5000, b"9" * 5000)) + data[start + 1 :]


def _publish(draft: dict[str, Any], *, repairs: bool) -> HostileRun:
    """Encode a draft. A step that a mutation has made impossible is left out."""
    config, web = draft["config"], {"theirs.py": b"raise SystemExit"}
    tokenizer = {
        name: json.dumps(values).encode() for name, values in draft.get("tokenizer", {}).items()
    }
    steps: list[Callable[[], None]] = [
        lambda: _pin_data(config["data"], draft["manifest"], web),
        lambda: _derive_model(draft, _FREE_PROBES) if repairs else None,
        lambda: _pin_model(config["model"], draft, tokenizer, web),
    ]
    for step in steps:
        with suppress(ModelError, ValueError, TypeError, KeyError, AttributeError):
            step()
    text = json.dumps(
        _to_canonical(config), sort_keys=True, separators=(",", ":"), ensure_ascii=False
    )
    encoded = _template()[0] + b"\n" + text.encode(errors="backslashreplace")
    return HostileRun(encoded, web | tokenizer, draft["redirect"], tokenizer)


def _pin_data(data: dict[str, Any], listed: dict[str, Any], web: dict[str, bytes]) -> None:
    if data["provider"] == "builtin":
        return
    hasher = BlockHasher()
    hasher.update(TOKENS)
    blocks = hasher.finish()
    digest = digest_of_blocks(blocks)
    manifest = Manifest(
        listed["encoding"],
        tuple(ManifestEntry(name, size, digest) for name, size in listed["files"]),
    )
    for entry in manifest.entries:
        name = entry.name.rpartition("/")[2]
        web |= {name: TOKENS, f"{name}.blocks": blocks}
    web["manifest.txt"] = encode_manifest(manifest)
    for place in data["parts"] or [data]:
        place["manifest"] = place.get("manifest") or manifest.digest.hex()
        place["size_bytes"] = place.get("size_bytes") or manifest.size_bytes


def _pin_model(
    model: dict[str, Any], draft: dict[str, Any], tokenizer: dict[str, bytes], web: dict[str, bytes]
) -> None:
    def pin(files: dict[str, bytes]) -> list[str]:
        return [
            f"{name} {len(data)} {hash_bytes(data).hex()}" for name, data in sorted(files.items())
        ]

    model["pretrained"]["files"] += pin(tokenizer)
    if "pretrained" in draft:
        model["pretrained"]["config"] += json.dumps(draft["pretrained"], sort_keys=True)
    if "base" in draft:
        base = {"config.json": json.dumps(draft["base"]).encode()}
        base["model.safetensors"] = _base_weights(draft["family"])
        web |= base
        model["lora"]["files"] += pin(base)

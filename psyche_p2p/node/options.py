"""Local settings of one peer, as opposed to the run's shared config."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.coordinator.state.rules import MAX_NAME_CHARACTERS
from psyche_p2p.errors import ConfigError
from psyche_p2p.hashing import DIGEST_BYTES
from psyche_p2p.ids import BlockHash, Height, Helper, Tier
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.text import is_printable
from psyche_p2p.wire.messages import InviteCode

OWNER_KEY, CHECKPOINT_FOLDER, TOKENS_FOLDER = "owner.key", "checkpoint", "tokens"
BASE_FOLDER, RUN_FILE = "base", "run.toml"
"""Names of the files that `run create` puts into a run directory, where `start` finds them."""
MODEL_FOLDER, ADAPTER_FOLDER = "model", "adapter"
"""Names of the result that a peer leaves in a run's directory."""
DEFAULT_KEPT_BLOCKS = 4096


@dataclass(frozen=True, slots=True)
class Listen:
    """A peer's listen address, with one port for TCP and QUIC; 0 selects a free one."""

    host: str
    port: int

    @property
    def multiaddrs(self) -> tuple[Multiaddr, ...]:
        """The TCP addresses; 0.0.0.0 stands for IPv6 as well."""
        hosts = (self.host, "::") if self.host == "0.0.0.0" else (self.host,)
        return tuple(
            parse_multiaddr(f"/{'ip6' if ':' in host else 'ip4'}/{host}/tcp/{self.port}")
            for host in hosts
        )

    @property
    def is_loopback(self) -> bool:
        """True if only this machine can connect."""
        return self.host == "::1" or self.host.startswith("127.")


@dataclass(frozen=True, slots=True)
class TrustedBlock:
    """A block of the run's log from a source that the operator trusts."""

    height: Height
    block_hash: BlockHash

    def __str__(self) -> str:
        return f"{self.height}:{self.block_hash.hex()}"


@dataclass(frozen=True, slots=True)
class PeerOptions:
    """The operator's settings for one peer."""

    home: Path
    bootstrap: tuple[Multiaddr, ...]
    run: str | None
    """The run's name or id; None for the network's only run."""
    run_file: Path | None
    """The run's config file, for a founder."""
    tier: Tier | None
    """None for a witness, which has no model."""
    listen: Listen
    announce: str | None
    """The host to advertise, if it is not one of this machine's own addresses."""
    events: Path
    data_dir: Path | None
    helper: Helper | None = None
    """The part that a helper trains; `tier`, which it holds, is then 0."""
    checkpoint: Path | None = None
    """The checkpoint that a resumed run starts from; its founder needs it."""
    load_strategy: str = "auto"
    """The required form of `checkpoint`: `universal`, `sliced`, or `auto` for either."""
    result_dir: Path | None = None
    """The run's directory, which receives the trained model; None for the one in `home`."""
    base: str = ""
    """The LoRA base model: a directory, or a cached hub name."""
    share_data: bool = False
    """Serve the run's files in `data_dir` to other peers."""
    share_base: bool = False
    """Serve the run's files in `base` to other peers."""
    hub: str = ""
    """The URL of the hub from which a base model may be downloaded; empty for none."""
    allowed_hosts: tuple[str, ...] = ()
    """Hosts that downloads may reach at private addresses and through redirects."""
    assume_yes: bool = False
    """Accept the run's footprint without asking."""
    base_precision: str = "auto"
    offload: str = "auto"
    remote_ranks: int = 0
    rendezvous: str = ""
    teacher: str = ""
    """The teacher model's directory or server URL, if this peer is a named teacher."""
    teacher_api: str = "vllm"
    name: str = ""
    """The peer's display name."""
    device: str = "auto"
    threads: int = 0
    micro_batch: int = 0
    max_memory_bytes: int = 0
    """The limit on the host memory of all of the peer's processes; 0 for none."""
    compile: bool = False
    store_bytes: int = 0
    """The blob store's disk budget; 0 derives it from the model's size."""
    kept_blocks: int = DEFAULT_KEPT_BLOCKS
    """The newest blocks that pruning leaves in the log; 0 leaves all."""
    parameters_bytes_per_s: float = math.inf
    """The total upload rate limit for serving weights to joining peers."""
    uplink_mbit: int = 0
    """The upload bandwidth that this peer states, in Mbit/s; 0 if unknown."""
    upload: str | None = None
    """The Hugging Face repository that receives this peer's checkpoints."""
    advertises_on_lan: bool = False
    """Advertise the run on the LAN by mDNS."""
    uses_upnp: bool = False
    """Have the home router forward the peer's port."""
    invite_code: InviteCode | None = None
    """The code that this peer was given or found on the LAN; it may carry an invitation."""
    trusted_block: TrustedBlock | None = None
    """A log without this block is not followed."""
    trainer_command: tuple[str, ...] = ()
    """A replacement for the trainer process, for tests and benchmarks."""

    @property
    def is_witness(self) -> bool:
        return self.tier is None


def parse_listen(text: str) -> Listen:
    """Parse HOST, HOST:PORT or [HOST]:PORT, or raise ConfigError."""
    if text.startswith("["):
        host, bracket, port = text[1:].partition("]")
        if not bracket:
            raise _bad_listen(text)
        port = port.removeprefix(":")
    elif text.count(":") > 1:
        host, port = text, ""
    else:
        host, _, port = text.partition(":")
    try:
        listen = Listen(host, int(port or 0))
        is_possible = 0 <= listen.port <= 65535 and bool(listen.multiaddrs)
    except ValueError as error:
        raise _bad_listen(text) from error
    if not is_possible:
        raise _bad_listen(text)
    return listen


def parse_name(text: str) -> str:
    """Validate a peer's display name, or raise ConfigError."""
    if len(text) > MAX_NAME_CHARACTERS or not is_printable(text):
        raise ConfigError(
            f"--name {text[:64]!r} cannot be a peer's name",
            f"at most {MAX_NAME_CHARACTERS} characters, all of them printable",
        )
    return text


def parse_trusted_block(text: str) -> TrustedBlock:
    """Parse HEIGHT:HASH, or raise ConfigError."""
    height, _, digest = text.partition(":")
    block: TrustedBlock | None = None
    with suppress(ValueError):
        block = TrustedBlock(Height(int(height)), BlockHash(bytes.fromhex(digest)))
    if block is None or block.height < 0 or len(block.block_hash) != DIGEST_BYTES:
        raise ConfigError(
            f"--trusted-block {text!r} is not a block",
            "copy it from a peer of the run, which prints it with --log-level debug",
        )
    return block


def _bad_listen(text: str) -> ConfigError:
    return ConfigError(f"cannot listen on {text!r}", "write it like 0.0.0.0:4001 or 127.0.0.1")

"""Founding: how a template becomes a run with exactly one genesis.

The run id covers the founder's key and a random nonce. Drawing the nonce leaves a permit in the
founder's home. A peer signs a genesis only if it finds that permit, and deletes it before any other
peer sees the genesis. No key and no run file can restore it, so a founder that has lost its log
can only fetch the log again, or found a run with another id.
"""

from __future__ import annotations

import os
import random
import re
from pathlib import Path

from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.errors import ConfigError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.node.options import RUN_FILE, PeerOptions
from psyche_p2p.node.storage.home import Home

BEGIN_ANEW = "delete run.founder and run.nonce from the run file to begin another run"
_JOIN_INSTEAD = "to join a run that has begun, use: psyche-peer join"
_NONCE_BYTES = 16
_RUN_HEADER = re.compile(r"^[ \t]*\[[ \t]*run[ \t]*\].*\n", re.MULTILINE)


def found_run(template: RunConfig, home: Home, entropy: random.Random) -> RunConfig:
    """Make a run of a template, and permit this home's peer to sign its genesis.

    A founding that was interrupted before its genesis is taken up again: joiners may be waiting.
    """
    founder = home.identity().peer_id
    for folder in home.list_runs():
        if nonce := folder.read_permit():
            config = fill_template(template, founder, nonce)
            if home.locate_run(run_id(config)) == folder:
                return config
    config = fill_template(template, founder, entropy.randbytes(_NONCE_BYTES).hex())
    home.run_folder(run_id(config)).write_permit(config.run.nonce)
    return config


def fill_template(template: RunConfig, founder: str, nonce: str) -> RunConfig:
    """Return the configuration of the run that this founder makes with this nonce.

    If the run needs invitations and has no owner to sign them, the founder becomes its owner.
    """
    members, owner = template.members, template.run.owner
    is_listed = founder in members.allowlist and len(members.allowlist) >= members.init_min_members
    begins_alone = members.open and members.init_min_members == 1
    if not (owner or template.committee.authorities or is_listed or begins_alone):
        owner = founder
    run = template.run.model_copy(update={"founder": founder, "nonce": nonce, "owner": owner})
    return template.model_copy(update={"run": run})


def require_can_found(config: RunConfig, options: PeerOptions) -> None:
    """Raise ConfigError unless a peer with these options can write the run's genesis."""
    authorities = config.committee.authorities
    if options.is_witness:
        cause = "a witness cannot found a run: it has neither the weights nor the data"
        raise ConfigError(cause, f"start a trainer first; {_JOIN_INSTEAD} --witness")
    if authorities and authorities[0] != config.run.founder:
        cause = f"only the first of committee.authorities, {authorities[0]}, can found this run"
        raise ConfigError(cause, f"start that peer first; {_JOIN_INSTEAD}")
    if config.resume.param_root and options.checkpoint is None:
        cause = f"run {config.run.name} begins with a checkpoint, which its founder needs"
        raise ConfigError(cause, f"give it with --checkpoint; {_JOIN_INSTEAD}")


def records_founding(run_file: Path) -> bool:
    """Return True for the file of a writable run directory. Any other file stays a template."""
    return run_file.name == RUN_FILE and os.access(run_file.parent, os.W_OK)


def record_founding(run_file: Path, config: RunConfig) -> None:
    """Write the founder and the nonce into a run directory's file, keeping its comments.

    From then on the directory, and every copy of it, names this run and founds no other.
    """
    if not records_founding(run_file):
        return
    stated = load_run_config(run_file).run
    try:
        text = run_file.read_text(encoding="utf-8")
    except OSError as error:
        raise storage_error("cannot read", run_file, error) from error
    for key in ("nonce", "founder", "owner"):
        if (value := getattr(config.run, key)) != getattr(stated, key):
            text = re.sub(rf"(?m)^[ \t]*{key}[ \t]*=.*\n?", "", text)
            text, headers = _RUN_HEADER.subn(rf'\g<0>{key} = "{value}"\n', text, count=1)
            if not headers:
                raise ConfigError(f"{run_file} has no line [run]", "put the run's keys below one")
    write_atomically(run_file, text.encode())

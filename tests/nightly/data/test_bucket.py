"""A corpus in a bucket on loopback: of SeaweedFS for s3://, and of an emulator for gs://."""

import gzip
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ExitCode
from tests.support.conda_forge import install_program
from tests.support.data.office_files import write_pdf
from tests.support.data.tokenizers_here import TEXT, write_tokenizer
from tests.support.extras import install_apart
from tests.support.model.pretrained_models import store_pretrained_model

ACTIONS = {"owner": ["Admin", "Read", "List", "Write"], "stranger": ["Read:other", "List:other"]}
UPLOAD = "import s3fs; s = s3fs.S3FileSystem(); s.mkdir('data'); s.put('books', 'data/', True)"
Environment = dict[str, str]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Environment]:
    """Start the server, and yield the environment of its clients.

    s3fs is installed apart, because it needs older versions of some packages than the lock has.
    """
    weed = install_program("weed", "seaweedfs")
    extra = install_apart(tmp_path / "extra", "s3fs>=2024.2")
    identities = [
        {"name": name, "actions": actions, "credentials": [{"accessKey": name, "secretKey": name}]}
        for name, actions in ACTIONS.items()
    ]
    (tmp_path / "s3.json").write_text(json.dumps({"identities": identities}))
    with ExitStack() as stack:
        ports = {
            f"{part}.port{kind}": stack.enter_context(
                socket.create_server(("127.0.0.1", 0))
            ).getsockname()[1]
            for part in ("master", "volume", "filer", "s3")
            for kind in ("", ".grpc")
        }
    command = [str(weed), "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-dir=.", "-s3"]
    command += ["-s3.config=s3.json", "-s3.port.iceberg=0", "-master.telemetry=false"]
    command += ["-master.peers=none", *(f"-{name}={port}" for name, port in ports.items())]
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("AWS_")}
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("Start Seaweed S3 API Server" in line for line in server.stderr or ())
            yield inherited | {
                "PYTHONPATH": os.pathsep.join([str(extra), *sys.path]),
                "HOME": str(tmp_path),
                "AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports['s3.port']}",
                "AWS_EC2_METADATA_DISABLED": "true",
            }
        finally:
            server.kill()


def write_books(books: Path) -> None:
    books.mkdir()
    (books / "a.txt.gz").write_bytes(gzip.compress(TEXT.encode() * 400))
    (books / "b.csv").write_text("text\nA row.\n")
    write_pdf(books / "c.pdf", "A page.")
    write_pdf(books / "scan.pdf", "")


def test_bucket_gives_the_tokens_of_a_local_copy_and_refusal_is_one_line(
    tmp_path: Path, store: Environment
) -> None:
    def python(user: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        keys = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY") if user else (), user)
        command = [sys.executable, *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=store | keys, capture_output=True, text=True, check=False
        )

    def peer(user: str, command: str) -> subprocess.CompletedProcess[str]:
        return python(user, "-m", "psyche_p2p.cli", *command.split())

    write_books(tmp_path / "books")
    store_pretrained_model(tmp_path / "model", "llama", vocab_size=300)
    write_tokenizer(tmp_path / "model" / "tokenizer.json")
    assert (uploaded := python("owner", "-c", UPLOAD)).returncode == 0, uploaded.stderr

    created = peer("owner", "run create --from model --data s3://data/books --out run")
    assert created.returncode == 0, created.stderr
    assert "skipped scan.pdf: has no text layer" in created.stderr
    prepare = "data prepare --tokenizer model/tokenizer.json --out"
    assert "from 3 documents" in peer("", f"{prepare} local books").stdout
    remote, local = (tmp_path / name / "shard-00000.bin" for name in ("run/tokens", "local"))
    assert remote.read_bytes() == local.read_bytes()

    for user, bucket in (("stranger", "data"), ("", "data"), ("owner", "missing")):
        refused = peer(user, f"{prepare} refused s3://{bucket}/books")
        assert refused.returncode == ExitCode.DATA
        (line,) = refused.stderr.splitlines()
        assert f"cannot read 's3://{bucket}/books'" in line
        assert "set AWS_PROFILE" in line
        assert not (tmp_path / "refused").exists()


def test_gcs_bucket_gives_the_tokens_of_a_local_copy(tmp_path: Path) -> None:
    """The emulator has no access control, so a missing bucket is the only refusal here."""
    extra = install_apart(tmp_path / "extra", "gcsfs>=2024.2", "gcp-storage-emulator==2026.7.19")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(extra), *sys.path]),
        "HOME": str(tmp_path),
        "STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{port}",
    }

    def python(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )

    write_books(tmp_path / "books")
    prepare = ["-m", "psyche_p2p.cli", "data", "prepare", "--bytes", "--out"]
    command = [sys.executable, "-m", "gcp_storage_emulator", "start", "--in-memory"]
    command += ["--host=127.0.0.1", f"--port={port}", "--default-bucket=data"]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("All services started" in line for line in server.stderr or ())
            upload = "import gcsfs; gcsfs.GCSFileSystem(token='anon').put('books', 'data/', True)"
            assert (uploaded := python("-c", upload)).returncode == 0, uploaded.stderr
            read = python(*prepare, "remote", "gs://data/books")
            refused = python(*prepare, "refused", "gs://missing/books")
        finally:
            server.kill()
    assert "from 3 documents" in read.stdout, read.stderr
    python(*prepare, "local", "books")
    remote, local = (tmp_path / name / "shard-00000.bin" for name in ("remote", "local"))
    assert remote.read_bytes() == local.read_bytes()
    (line,) = refused.stderr.splitlines()
    assert refused.returncode == ExitCode.DATA
    assert "cannot read 'gs://missing/books'" in line
    assert "gcloud auth" in line

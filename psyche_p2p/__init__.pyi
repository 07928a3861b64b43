from psyche_p2p.api.create import create_run as create_run
from psyche_p2p.api.models import load_model as load_model
from psyche_p2p.api.peers import Result as Result
from psyche_p2p.api.peers import join as join
from psyche_p2p.api.peers import train as train
from psyche_p2p.api.run import Run as Run
from psyche_p2p.node.options import PeerOptions as PeerOptions
from psyche_p2p.runs.verification.verify import Verification as Verification
from psyche_p2p.runs.verification.verify import verify as verify

__version__: str
__all__: list[str]  # noqa: PYI035 - it is computed

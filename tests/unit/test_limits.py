"""Fixed limits leave room for the largest run that a configuration allows."""

from psyche_p2p.config.schema import MembersConfig
from psyche_p2p.net.bulk.client import Lane
from psyche_p2p.net.bulk.rpc import MAX_CHANNELS

(MAX_MEMBERS,) = (
    bound.le for bound in MembersConfig.model_fields["max_members"].metadata if hasattr(bound, "le")
)


def test_a_peer_keeps_a_channel_to_every_member() -> None:
    assert len(Lane) * MAX_MEMBERS < MAX_CHANNELS

"""The bulk plane: blobs, the log and statements between peers, over gRPC with mutual TLS.

*Bulk plane* is the name for all direct calls from one peer to another, as opposed to gossip. A peer
offers one service to the run's members, and another to *joiners*: peers that are not members yet
(docs/reference/protocol.md, "The bulk plane").
"""

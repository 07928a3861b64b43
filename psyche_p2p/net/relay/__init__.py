"""TCP relay for NAT traversal: circuits between members, with end-to-end TLS."""

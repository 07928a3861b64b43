"""Hashes, a peer's key and signatures, its TLS certificate, and the VRF."""

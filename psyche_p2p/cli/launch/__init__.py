"""The command `psyche-peer launch`, the only importer of `psyche_p2p.launch`."""

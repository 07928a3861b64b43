"""The Python API, which `psyche_p2p` exports and the command line calls."""

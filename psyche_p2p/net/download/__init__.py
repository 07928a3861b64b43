"""Downloads from other peers: run descriptions, the block log, blobs and parameters."""

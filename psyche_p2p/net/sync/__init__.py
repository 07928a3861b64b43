"""State sync: downloading run descriptions, the block log, blobs and parameters from peers."""

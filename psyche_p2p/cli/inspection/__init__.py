"""Commands that inspect blobs, logs, stores and live runs."""

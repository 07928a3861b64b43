"""Device selection, memory estimates and CPU offload."""

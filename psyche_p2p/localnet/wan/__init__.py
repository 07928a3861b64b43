"""WAN emulation for local networks: network namespaces joined by shaped links."""

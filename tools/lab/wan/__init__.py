"""WAN emulation on one machine: network namespaces joined by shaped links, and a TCP proxy."""

"""One trainer on several GPUs or machines: FSDP2, with a process (rank) for each device."""

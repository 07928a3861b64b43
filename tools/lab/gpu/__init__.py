"""A simulated GPU, which torch takes for `cuda:0` or `mps:0`.

    from lab.gpu.plug import plug_in
    meter = plug_in("cuda")  # before torch is imported

It has real values and torch's own autocast rules for that device. It refuses tensors of two
devices, `.numpy()`, a host generator, more than its capacity and, as `mps`, float64 and operators
without a Metal kernel. It has no real kernel's rounding or speed, no allocator, NCCL or Triton.
"""

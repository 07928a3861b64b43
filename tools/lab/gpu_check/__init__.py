"""Does a graphics card keep the promises? Every check is a module with a process of its own."""

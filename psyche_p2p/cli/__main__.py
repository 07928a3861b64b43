"""`python -m psyche_p2p.cli`: run `psyche-peer` with the current interpreter."""

from psyche_p2p.cli.main import main

if __name__ == "__main__":
    main()

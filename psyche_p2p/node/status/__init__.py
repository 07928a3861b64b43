"""What a peer tells its operator: progress, and why it waits, is idle or is slow.

Three watchers answer "why is this peer not training?". They are separate because each needs other
evidence, which becomes available at another time. From the most specific answer to the fallback:

1. `stalls`: the whole run cannot advance, for example without a quorum. The block log cannot show
   who is offline, so this watcher calls the voters when no block arrives. A `Stalled` event holds
   until it is withdrawn, and the peer acts on it by offering to continue in a new run.
2. `idleness`: the run advances, but assigns this trainer no samples. The block that opens a round
   shows this, so `Idle` is emitted at once, and the trainer's speed is measured again.
3. `waits`: any other lack of progress, found by a timer. It also covers the time before the peer
   has a block log and after the run's end. It emits no `Waiting` while a stall is reported,
   or while the trainer itself says that it waits for its data (`DataAwaited`).

The terminal panel detects nothing itself: `observe.summary.describe_wait` derives its status line
from the events, and also puts a stall first.
"""

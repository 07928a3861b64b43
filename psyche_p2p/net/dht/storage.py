"""Bounded DHT storage that Sybil identities cannot close to later writers.

All entries of a key travel in one libp2p message of at most 4 MiB. A key whose entries exceed that
becomes unreadable, so without a bound a thousand Sybil identities could hide a run.
"""

import copy
import heapq
import secrets
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.dht.records import CLOCK_TOLERANCE_S, MAX_RECORD_LIFE_S

MAX_ENTRIES = 512
"""The most entries under one key. Each entry has up to 4 KiB."""
MAX_KEYS = 128
"""The most keys that one node stores. Each key holds up to 2 MiB.

A node is responsible for the keys of only a few runs, unless an attacker forges runs.
"""


class BoundedStorage:
    """A size-limiting wrapper, patched onto the unbounded storage of a hivemind node.

    When a key is full, the older half of its entries stays. The later entries compete for the other
    slots, and those whose subkeys have the lowest hashes win. The hash is keyed with a secret of
    this node. So an attacker with any number of identities can neither exclude a later writer from
    every node, nor search for identities that win.

    When the node is full, its keys compete for slots in the same way.
    """

    def __init__(self, storage: Any, own: bytes) -> None:
        """Wrap `storage`. Entries with the subkey `own`, this peer's, take priority."""
        self._own = own
        self._secret = secrets.token_bytes(16)
        self._storage = storage
        # Keep hivemind's own methods, and then put ours in their place.
        self._get = storage.get
        self._store = storage.store
        self._store_subkey = storage.store_subkey
        storage.get = self.get
        storage.store_subkey = self.store_subkey

    def get(self, key: Any) -> Any:
        """Return a copy of a key's entries, because a lookup merges remote responses into it."""
        stored = self._get(key)
        # hivemind stores either plain bytes under a key, or a table of entries by subkey.
        if stored is None or isinstance(stored.value, bytes):
            return stored
        _drop_postdated(stored.value)
        entries = copy.copy(stored.value)
        for part in ("data", "expiration_heap", "key_to_heap"):
            setattr(entries, part, copy.copy(getattr(entries, part)))
        return replace(stored, value=entries)

    def store_subkey(self, key: Any, subkey: bytes, value: bytes, expires_at_s: float) -> bool:
        """Store an entry if it is unexpired and gets a slot; return whether it was stored."""
        stored = self._get(key)
        if expires_at_s < time.time():
            return False
        if stored is None or isinstance(stored.value, bytes):
            has_slot = self._claim_slot_for_key(key, subkey)
            return has_slot and bool(self._store_subkey(key, subkey, value, expires_at_s))
        entries = stored.value
        _drop_postdated(entries)
        if not self._claim_slot(entries, subkey):
            return False
        if expires_at_s > entries.latest_expiration_time:
            self._store(key, entries, expires_at_s)  # the key lives as long as its last entry
        is_new = bool(entries.store(subkey, value, expires_at_s))
        for storage in (entries, self._storage):
            _compact_expiries(storage)
        return is_new

    def _claim_slot(self, entries: Any, subkey: bytes) -> bool:
        """Find a slot for an entry, evicting another if the key is full; False if it gets none."""
        if subkey in entries or len(entries) < MAX_ENTRIES:
            return True
        newer = list(entries.data)[MAX_ENTRIES // 2 :]  # the dict is in the order of arrival
        return self._replace_one(entries, newer, subkey, is_ours=subkey == self._own)

    def _claim_slot_for_key(self, key: int, subkey: bytes) -> bool:
        """Find a slot for a new key, evicting another if the node is full; False if it gets none.

        A key under which this peer has an entry of its own is never evicted.
        """
        kept = self._storage.data
        if len(kept) < MAX_KEYS:
            return True
        newer = [
            old_key
            for old_key in list(kept)[MAX_KEYS // 2 :]
            if self._own not in kept[old_key].value
        ]
        return self._replace_one(self._storage, newer, key, is_ours=subkey == self._own)

    def _replace_one[NameT: (bytes, int)](
        self, storage: Any, newer: Iterable[NameT], name: NameT, *, is_ours: bool
    ) -> bool:
        """Evict the highest-ranked of `newer` to make room for `name`, and return True if so.

        Nothing is evicted if `name` itself ranks at least as high, unless it `is_ours`.
        """
        victim = max(newer, key=self._rank, default=None)
        if victim is None or (not is_ours and self._rank(name) >= self._rank(victim)):
            return False
        del storage[victim]
        return True

    def _rank(self, name: bytes | int) -> bytes:
        """Return the rank by which newer entries are evicted, highest first; ours is the lowest."""
        if name == self._own:
            return b""
        return hash_bytes(self._secret + (name if isinstance(name, bytes) else b"%d" % name))


def _drop_postdated(entries: Any) -> None:
    """Drop the entries that were stored while our clock was ahead.

    Such an entry expires too far in the future. No newer entry could replace it, and other nodes
    discard a whole response that contains it.
    """
    latest_s = time.time() + MAX_RECORD_LIFE_S + CLOCK_TOLERANCE_S
    if entries.latest_expiration_time > latest_s:
        for subkey, entry in list(entries.data.items()):
            if entry.expiration_time > latest_s:
                del entries[subkey]


def _compact_expiries(storage: Any) -> None:
    """Compact the expiry heap, in which hivemind keeps superseded expiries until they pass."""
    if len(storage.expiration_heap) > 2 * len(storage.key_to_heap) + MAX_ENTRIES:
        storage.expiration_heap = list(storage.key_to_heap.values())
        heapq.heapify(storage.expiration_heap)

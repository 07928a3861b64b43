"""What a node of the DHT keeps for others: bounded, and open to latecomers.

All entries of a key travel in one message of libp2p, of 4 MiB at most. A key whose entries do not
fit one cannot be read any more, so whoever wrote under a thousand invented names would hide a run.
"""

from __future__ import annotations

import copy
import heapq
import secrets
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, TypeVar

from psyche_p2p.hashing import hash_bytes

MAX_ENTRIES = 512
"""Under one key, of up to 4 KiB each."""
MAX_KEYS = 128
"""Of up to 2 MiB each. A node is near to few runs, unless somebody invents them."""
NameT = TypeVar("NameT", bytes, int)


class BoundedStorage:
    """Stands before the storage of hivemind's node, which knows no bounds.

    Where a key is full, the half that came first stays. Places in the other half are drawn by a lot
    that each node casts in secret: so a stranger with any number of names keeps no latecomer out of
    every node, and can choose no names that win. The same goes for the keys of a node that is full.
    """

    def __init__(self, storage: Any, own: bytes) -> None:
        """`own`: the subkey of this node's peer, whose entries win here."""
        self._own = own
        self._secret = secrets.token_bytes(16)
        self._storage = storage
        self._get, self._store, self._store_subkey = (
            storage.get,
            storage.store,
            storage.store_subkey,
        )
        storage.get, storage.store_subkey = self.get, self.store_subkey

    def get(self, key: Any) -> Any:
        """A copy: a search adds to what it gets here whatever other nodes answer."""
        found = self._get(key)
        if found is None or isinstance(found.value, bytes):
            return found
        entries = copy.copy(found.value)
        for part in ("data", "expiration_heap", "key_to_heap"):
            setattr(entries, part, copy.copy(getattr(entries, part)))
        return replace(found, value=entries)

    def store_subkey(self, key: Any, subkey: bytes, value: bytes, expires_at_s: float) -> bool:
        """Keep an entry, if it is alive and there is a place for it."""
        found = self._get(key)
        if expires_at_s < time.time():
            return False
        if found is None or isinstance(found.value, bytes):
            has_place = self._has_place_for_key(key, subkey)
            return has_place and bool(self._store_subkey(key, subkey, value, expires_at_s))
        entries = found.value
        if not self._has_place(entries, subkey):
            return False
        if expires_at_s > entries.latest_expiration_time:
            self._store(key, entries, expires_at_s)  # the key lives as long as its last entry
        is_new = bool(entries.store(subkey, value, expires_at_s))
        for one in (entries, self._storage):
            _forget_replaced(one)
        return is_new

    def _has_place(self, entries: Any, subkey: bytes) -> bool:
        """Whether an entry may be kept; where the key is full, an unluckier one goes for it."""
        if subkey in entries or len(entries) < MAX_ENTRIES:
            return True
        late = list(entries.data)[MAX_ENTRIES // 2 :]
        return self._replace_one(entries, late, subkey, is_ours=subkey == self._own)

    def _has_place_for_key(self, key: int, subkey: bytes) -> bool:
        """The same for a key that is new here; those of our own runs stay."""
        kept = self._storage.data
        if len(kept) < MAX_KEYS:
            return True
        late = [one for one in list(kept)[MAX_KEYS // 2 :] if self._own not in kept[one].value]
        return self._replace_one(self._storage, late, key, is_ours=subkey == self._own)

    def _replace_one(
        self, storage: Any, late: Iterable[NameT], name: NameT, *, is_ours: bool
    ) -> bool:
        """Let the unluckiest of those that came late go, if it is unluckier than this one."""
        unluckiest = max(late, key=self._lot, default=None)
        if unluckiest is None or (not is_ours and self._lot(name) >= self._lot(unluckiest)):
            return False
        del storage[unluckiest]
        return True

    def _lot(self, name: bytes | int) -> bytes:
        if name == self._own:
            return b""
        return hash_bytes(self._secret + (name if isinstance(name, bytes) else b"%d" % name))


def _forget_replaced(storage: Any) -> None:
    """hivemind remembers every expiry there ever was until it has passed: keep the last of each."""
    if len(storage.expiration_heap) > 2 * len(storage.key_to_heap) + MAX_ENTRIES:
        storage.expiration_heap = list(storage.key_to_heap.values())
        heapq.heapify(storage.expiration_heap)

"""DHT storage is bounded, and a flood does not evict established entries."""

import time
from typing import Any

import pytest

from psyche_p2p.net.dht import node as dht
from psyche_p2p.net.dht.storage import MAX_ENTRIES, MAX_KEYS, BoundedStorage

KEY, OWN = 7, b"own"
NOW_S = time.time() + 86_400  # for hivemind, which keeps the real clock, nothing expires
SOON_S = NOW_S + 60


@pytest.fixture(autouse=True)
def stop_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    dht._load("hivemind.dht.storage")
    monkeypatch.setattr(time, "time", lambda: NOW_S)


class Node:
    """One node's storage, with one key filled to its limit."""

    def __init__(self) -> None:
        self.storage: Any = dht._load("hivemind.dht.storage").DHTLocalStorage()
        BoundedStorage(self.storage, OWN)
        assert all(self.store(b"first %d" % number) for number in range(MAX_ENTRIES))

    def store(self, name: bytes, expires_at_s: float = SOON_S) -> bool:
        return bool(self.storage.store(KEY, b"value", expires_at_s, subkey=name))

    def names(self) -> set[bytes]:
        return {name for name, _ in self.storage.get(KEY).value.items()}


@pytest.fixture
def node() -> Node:
    return Node()


def test_full_key_is_bounded_and_early_entries_stay_renewable(node: Node) -> None:
    """More entries would not fit in a message, which would hide the key's run."""
    taken = [node.store(b"later %d" % number) for number in range(2 * MAX_ENTRIES)]
    assert len(node.names()) == MAX_ENTRIES
    assert 0 < sum(taken) < len(taken)
    first = {b"first %d" % number for number in range(MAX_ENTRIES // 2)}
    assert first <= node.names()
    assert all(node.store(name, SOON_S + 1) for name in first)
    assert node.storage.store(KEY + 1, b"value", SOON_S, subkey=b"another key has room")


def test_sybil_flood_cannot_exclude_late_writers_from_all_nodes() -> None:
    late = {b"late %d" % number for number in range(8)}
    retained = set[bytes]()
    for _ in range(5):  # the replication factor
        node = Node()
        for name in sorted(late):
            node.store(name)
        for number in range(MAX_ENTRIES):
            node.store(b"crowd %d" % number)
        retained |= node.names() & late
    assert retained, "one is enough, and each is in a node with a chance of a quarter"


def test_own_entry_always_gets_a_slot_and_expired_entry_none(node: Node) -> None:
    before = node.names()
    assert not any(node.store(b"dead %d" % number, 1.0) for number in range(100))
    assert node.names() == before
    assert node.store(OWN)
    for number in range(MAX_ENTRIES):
        node.store(b"later %d" % number)
    assert OWN in node.names()


def test_keys_are_bounded_and_own_keys_stay() -> None:
    storage: Any = dht._load("hivemind.dht.storage").DHTLocalStorage()
    BoundedStorage(storage, OWN)
    first, forged = range(MAX_KEYS // 2), range(MAX_KEYS, 5 * MAX_KEYS)
    for key in (*first, *forged):
        storage.store(key, b"value", SOON_S, subkey=b"an attacker")
    assert storage.store(MAX_KEYS - 1, b"value", SOON_S, subkey=OWN)
    for key in forged:
        storage.store(10 * key, b"value", SOON_S, subkey=b"an attacker")
    assert len(storage) == MAX_KEYS
    assert all(key in storage for key in (*first, MAX_KEYS - 1))


def test_rewriting_entry_does_not_grow_expiry_heap(node: Node) -> None:
    for number in range(10 * MAX_ENTRIES):
        assert node.store(b"first 1", SOON_S + 1 + number / 10)
    kept = node.storage.get(KEY).value
    assert len(kept.expiration_heap) <= 3 * MAX_ENTRIES
    assert len(node.storage.expiration_heap) <= 3 * MAX_ENTRIES


def test_lookup_results_do_not_modify_storage(node: Node) -> None:
    before = node.names()
    node.storage.get(KEY).value.store(b"from a remote node", b"value", SOON_S)
    assert node.names() == before


def test_entry_from_a_clock_that_was_ahead_is_neither_served_nor_final(node: Node) -> None:
    assert node.store(OWN, SOON_S + 86_400)
    assert OWN not in node.names()
    assert node.store(OWN, SOON_S + 86_400)
    assert node.store(OWN)

"""What a node of the DHT keeps for others: bounded, and never at the cost of who is there."""

from __future__ import annotations

import time
from typing import Any

import pytest

from psyche_p2p.net.dht import node as dht
from psyche_p2p.net.dht.storage import MAX_ENTRIES, MAX_KEYS, BoundedStorage

KEY, OWN = 7, b"own"
SOON_S = time.time() + 86_400  # the tests before these may take long


class Node:
    """One node's storage, in which a crowd has filled a key."""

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


def test_a_full_key_takes_no_more_and_who_came_first_stays_and_may_renew(node: Node) -> None:
    """More would not fit a message, and nobody could find the run that the key is of."""
    taken = [node.store(b"later %d" % number) for number in range(2 * MAX_ENTRIES)]
    assert len(node.names()) == MAX_ENTRIES
    assert 0 < sum(taken) < len(taken)
    first = {b"first %d" % number for number in range(MAX_ENTRIES // 2)}
    assert first <= node.names()
    assert all(node.store(name, SOON_S + 1) for name in first)
    assert node.storage.store(KEY + 1, b"value", SOON_S, subkey=b"another key has room")


def test_no_crowd_keeps_latecomers_out_of_every_node() -> None:
    late = {b"late %d" % number for number in range(8)}
    found = set[bytes]()
    for _ in range(5):  # so many nodes are given every entry
        node = Node()
        for name in sorted(late):
            node.store(name)
        for number in range(MAX_ENTRIES):
            node.store(b"crowd %d" % number)
        found |= node.names() & late
    assert found, "one is enough, and each is in a node with a chance of a quarter"


def test_a_nodes_own_entry_has_a_place_and_a_dead_one_takes_none(node: Node) -> None:
    before = node.names()
    assert not any(node.store(b"dead %d" % number, 1.0) for number in range(100))
    assert node.names() == before
    assert node.store(OWN)
    for number in range(MAX_ENTRIES):
        node.store(b"later %d" % number)
    assert OWN in node.names()


def test_a_node_keeps_few_keys_and_always_those_of_its_own_runs() -> None:
    storage: Any = dht._load("hivemind.dht.storage").DHTLocalStorage()
    BoundedStorage(storage, OWN)
    first, invented = range(MAX_KEYS // 2), range(MAX_KEYS, 5 * MAX_KEYS)
    for key in (*first, *invented):
        storage.store(key, b"value", SOON_S, subkey=b"a stranger")
    assert storage.store(MAX_KEYS - 1, b"value", SOON_S, subkey=OWN)
    for key in invented:
        storage.store(10 * key, b"value", SOON_S, subkey=b"a stranger")
    assert len(storage) == MAX_KEYS
    assert all(key in storage for key in (*first, MAX_KEYS - 1))


def test_entries_that_are_written_again_and_again_take_no_more_room(node: Node) -> None:
    for number in range(10 * MAX_ENTRIES):
        assert node.store(b"first 1", SOON_S + 1 + number)
    kept = node.storage.get(KEY).value
    assert len(kept.expiration_heap) <= 3 * MAX_ENTRIES
    assert len(node.storage.expiration_heap) <= 3 * MAX_ENTRIES


def test_what_a_search_finds_elsewhere_is_not_kept_here(node: Node) -> None:
    before = node.names()
    node.storage.get(KEY).value.store(b"told by a liar", b"value", SOON_S)
    assert node.names() == before

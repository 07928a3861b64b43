"""Peer discovery over hivemind's Kademlia DHT."""

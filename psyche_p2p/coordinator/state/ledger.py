"""The account ledger, bucketed so that a block rehashes only the accounts that it changes."""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, public_key_from_peer_id
from psyche_p2p.crypto.hashing import DIGEST_BYTES, hash_parts
from psyche_p2p.wire.codec import encode
from psyche_p2p.wire.records import Account

_get_peer = attrgetter("peer")


@dataclass(frozen=True, slots=True)
class _Group:
    """The accounts whose keys share their first byte, and their concatenated hashes."""

    accounts: tuple[Account, ...] = ()
    hashes: bytes = b""

    def find_place(self, peer: PeerId) -> tuple[int, int]:
        """Return the slice bounds of this peer's account; an empty slice if it has none."""
        start = bisect_left(self.accounts, peer, key=_get_peer)
        is_known = start < len(self.accounts) and self.accounts[start].peer == peer
        return start, (start + 1 if is_known else start)

    def updated(self, account: Account) -> _Group:
        start, end = self.find_place(account.peer)
        accounts = (*self.accounts[:start], account, *self.accounts[end:])
        before = self.hashes[: start * DIGEST_BYTES]
        after = self.hashes[end * DIGEST_BYTES :]
        return _Group(accounts, before + _hash(account) + after)


@dataclass(frozen=True, slots=True)
class Ledger(Collection[Account]):
    """An immutable collection of accounts, sorted by public key."""

    # One group for each first byte of a key. Peer ids sort as their keys do, so the groups in turn
    # give all accounts in order.
    _groups: tuple[_Group, ...] = (_Group(),) * 256

    @classmethod
    def of(cls, accounts: Iterable[Account]) -> Ledger:
        return cls().updated({account.peer: account for account in accounts})

    def __iter__(self) -> Iterator[Account]:
        return chain.from_iterable(group.accounts for group in self._groups)

    def __len__(self) -> int:
        return sum(len(group.accounts) for group in self._groups)

    def __contains__(self, account: object) -> bool:
        return isinstance(account, Account) and self.find(account.peer) == account

    @property
    def hashes(self) -> bytes:
        """The concatenated hashes of all accounts."""
        return b"".join(group.hashes for group in self._groups)

    def find(self, peer: PeerId) -> Account | None:
        group = self._groups[_find_group(peer)]
        start, end = group.find_place(peer)
        return group.accounts[start] if end > start else None

    def updated(self, changed: Mapping[PeerId, Account]) -> Ledger:
        """Return a ledger with these accounts added or replaced."""
        groups = list(self._groups)
        for peer, account in changed.items():
            index = _find_group(peer)
            groups[index] = groups[index].updated(account)
        return Ledger(tuple(groups))


def _hash(account: Account) -> bytes:
    """Hash an account. Raises Rejected if a number overflows its field."""
    try:
        return hash_parts("account", encode(account))
    except ValueError as error:
        raise Rejected(f"a number overflows an account's field: {error}") from error


def _find_group(peer: PeerId) -> int:
    return public_key_from_peer_id(peer)[0]

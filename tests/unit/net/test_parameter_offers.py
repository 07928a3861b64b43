"""Bookkeeping of offered snapshots and requested tiers."""

from psyche_p2p.common.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.net.download.parameters import ParameterOffers
from psyche_p2p.wire.requests import ParameterOffer


def offer(tier: int, param_round: int) -> ParameterOffer:
    blob_hash = BlobHash(bytes([tier, param_round]) * 16)
    return ParameterOffer(Tier(tier), RoundIndex(param_round), blob_hash, 1000)


def test_last_two_snapshots_per_tier_are_offered_and_public() -> None:
    offers = ParameterOffers()
    for number in (3, 5):
        assert offers.offer(offer(0, number)) == ()
        assert offers.offer(offer(1, number)) == ()
    assert offers.offer(offer(0, 8)) == (offer(0, 3),)
    assert offers.current() == (offer(0, 8), offer(0, 5), offer(1, 5), offer(1, 3))
    assert offers.is_public(offer(0, 5).blob_hash)
    assert not offers.is_public(offer(0, 3).blob_hash)


def test_repeated_offer_is_deduplicated() -> None:
    offers = ParameterOffers()
    for _ in range(3):
        assert offers.offer(offer(0, 3)) == ()
    assert offers.current() == (offer(0, 3),)


def test_blob_still_on_offer_is_not_released() -> None:
    """Real blobs differ by round, but the bookkeeping does not rely on that."""
    offers = ParameterOffers()
    same = [ParameterOffer(Tier(0), RoundIndex(n), BlobHash(b"s" * 32), 9) for n in (1, 2, 3)]
    assert [offers.offer(repeat) for repeat in same] == [(), (), ()]
    assert offers.is_public(BlobHash(b"s" * 32))


def test_snapshot_older_than_those_kept_is_not_offered() -> None:
    offers = ParameterOffers()
    for number in (5, 8):
        offers.offer(offer(0, number))
    assert offers.offer(offer(0, 3)) == (offer(0, 3),)
    assert offers.current() == (offer(0, 8), offer(0, 5))


def test_withdrawn_blob_is_no_longer_public() -> None:
    offers = ParameterOffers()
    offers.offer(offer(0, 3))
    offers.offer(offer(1, 3))
    offers.withdraw(offer(0, 3).blob_hash)
    assert offers.current() == (offer(1, 3),)
    assert not offers.is_public(offer(0, 3).blob_hash)


def test_request_lasts_until_the_tiers_next_snapshot() -> None:
    offers = ParameterOffers()
    offers.note_wanted(Tier(1))
    offers.note_wanted(Tier(2))
    assert offers.wanted_tiers() == {1, 2}
    offers.offer(offer(1, 3))
    assert offers.wanted_tiers() == {2}


def test_newest_snapshot_with_an_agreed_root_outlasts_a_dispute() -> None:
    offers = ParameterOffers()
    for number in range(1, 6):
        offers.offer(offer(0, number), agreed={1, 2})
    assert offers.current() == (offer(0, 5), offer(0, 2))
    assert offers.offer(offer(0, 6), agreed={1, 2, 6}) == (offer(0, 2),)

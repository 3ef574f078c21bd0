from random import Random

import msgspec
import pytest
from msgspec import Struct

from tiflow.errors import FailedPrecondition
from tiflow.raft.storage.identity import Identity, form, load_identity, read_identity, save_identity

MEMBERS = ("m1", "m2", "m3")


class Hello(Struct):
    cluster_id: str = ""
    fresh: bool = True
    term: int = 0
    origin: str = ""
    roster: dict[str, int] = msgspec.field(default_factory=lambda: dict.fromkeys(MEMBERS, 0))


def identity_of(name, **hellos):
    return form(name, MEMBERS, hellos, Random(1))


def test_the_first_member_generates_the_id_when_all_are_connected_and_empty():
    identity = identity_of("m1", m2=Hello(), m3=Hello())

    assert identity.cluster_id
    assert identity.may_vote
    assert identity_of("m2", m1=Hello(), m3=Hello()) is None


def test_no_id_is_generated_while_a_member_is_missing():
    assert identity_of("m1", m2=Hello()) is None


def test_no_id_is_generated_if_a_member_has_belonged_to_a_cluster():
    assert identity_of("m1", m2=Hello(), m3=Hello(fresh=False, term=4)) is None


def test_members_of_a_new_cluster_adopt_the_id_and_may_vote():
    identity = identity_of("m2", m1=Hello("c"), m3=Hello())

    assert (identity.cluster_id, identity.may_vote) == ("c", True)


def test_a_member_that_lost_its_disk_cannot_vote_and_starts_at_the_highest_term():
    identity = identity_of("m2", m1=Hello("c", fresh=False, term=5), m3=Hello("c", fresh=False, term=8))

    assert (identity.may_vote, identity.term_floor) == (False, 8)


def test_a_member_that_lost_its_disk_waits_for_all_others():
    assert identity_of("m2", m1=Hello("c", fresh=False, term=5)) is None


def test_an_identity_survives_a_restart(tmp_path):
    identity = Identity(cluster_id="c", name="m1", members=MEMBERS, may_vote=False, term_floor=3)

    save_identity(tmp_path, identity)

    assert load_identity(tmp_path, name="m1", members=MEMBERS) == identity


@pytest.mark.parametrize(
    ("name", "members", "message"),
    [
        ("m2", MEMBERS, "belongs to master m1, but this master is m2"),
        ("m1", ("m1",), "created for the members m1, m2, m3, but the configuration has m1;"),
    ],
)
def test_the_directory_of_another_member_is_refused(tmp_path, name, members, message):
    save_identity(tmp_path, Identity(cluster_id="c", name="m1", members=MEMBERS))

    with pytest.raises(FailedPrecondition, match=message):
        load_identity(tmp_path, name=name, members=members)


def test_an_unreadable_identity_is_refused(tmp_path):
    (tmp_path / "identity.json").write_text("{")

    with pytest.raises(FailedPrecondition, match=r"identity\.json"):
        load_identity(tmp_path, name="m1", members=MEMBERS)


def test_every_flipped_bit_is_detected(tmp_path):
    save_identity(tmp_path, Identity(cluster_id="c0", name="m1", members=MEMBERS, may_vote=False, term_floor=3))
    path = tmp_path / "identity.json"
    good = path.read_bytes()

    for bit in range(8 * len(good)):
        with path.open("r+b") as file:
            file.write((int.from_bytes(good) ^ 1 << bit).to_bytes(len(good)))
        with pytest.raises(FailedPrecondition, match=r"identity\.json: damaged: (?s:.*)move the directory away"):
            read_identity(tmp_path)


async def test_the_directory_of_an_incompatible_version_is_refused_and_left_unchanged(make_cluster, monkeypatch):
    cluster = make_cluster(names=["m1"])
    await cluster.start()
    await cluster.stop()
    directory = cluster.directory / "m1"
    monkeypatch.setattr("tiflow.raft.storage.identity.MAGIC", "another")
    before = {path: path.read_bytes() for path in directory.iterdir()}

    with pytest.raises(FailedPrecondition, match=r"identity\.json: was written by an incompatible version"):
        await cluster.start()

    assert {path: path.read_bytes() for path in directory.iterdir()} == before

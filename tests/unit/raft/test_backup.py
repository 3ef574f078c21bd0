"""Backups of stopped members, and members restored from them."""

import shutil
import zlib

import pytest

from tests.unit.raft.conftest import History, until
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.raft.address_watch import ask_absent_peers
from tiflow.raft.backup import MAGIC, Backup, encode, load, newest, read_member, restore
from tiflow.raft.network.handshake import PROTOCOL, Greeting, pb, refusal
from tiflow.raft.storage.identity import read_identity, save_identity


async def write(cluster, first, last):
    leader = await cluster.leader()
    for number in range(first, last):
        await leader.propose(f"entry {number}".encode())


def entries(last):
    return [f"entry {number}" for number in range(last)]


def restore_all(cluster, best, backups):
    for name in cluster.names:
        cluster.bind(name)
    members = tuple(member.entry for member in cluster.members)
    for member in cluster.members:
        restore(best, backups, cluster.directory / member.name, name=member.entry, members=members)


def backup(member="m1", *, members=("m1", "m2", "m3"), last=(1, 1), may_vote=True, cluster_id="c"):
    return Backup(
        cluster_id=cluster_id,
        member=member,
        members=members,
        may_vote=may_vote,
        term=last[0],
        last_term=last[0],
        last_index=last[1],
        state=b"[]",
    )


async def test_a_backup_of_a_member_contains_its_snapshot_and_the_later_entries(cluster, tmp_path):
    await write(cluster, 0, 30)
    leader = await cluster.leader()
    await leader.snapshot()
    await write(cluster, 30, 40)
    term, last, name = leader.term, leader.status().last_index, cluster.name_of(leader)
    await cluster.stop()

    machine = History()
    made = read_member(tmp_path / name, machine)
    (tmp_path / "file").write_bytes(encode(made))

    assert machine.entries == entries(40)
    assert made.member == f"{name}=127.0.0.1:{cluster.ports[name]}"
    assert (made.may_vote, made.last_term, made.last_index) == (True, term, last)
    assert load(tmp_path / "file") == made


async def test_restored_members_start_in_a_new_term_with_all_acknowledged_entries(make_cluster, tmp_path):
    old = make_cluster()
    await old.start()
    await write(old, 0, 20)
    (behind,) = (await old.followers())[:1]
    await old.stop(behind)
    await write(old, 20, 25)
    await old.stop()
    read = [read_member(tmp_path / name, History()) for name in old.names]
    best = newest(read[:2] if behind != "m3" else read[1:])

    new = make_cluster(("n1", "n2", "n3"))
    restore_all(new, best, read)
    await new.start()
    leader = await new.leader()

    assert leader.cluster_id == read[0].cluster_id
    assert leader.term > max(one.term for one in read)
    await new.agree(25)
    await write(new, 25, 30)
    await new.agree(30)
    assert new.machines["n1"].entries == entries(30)
    await new.stop()
    await new.start()
    await new.agree(30)


async def test_a_restored_member_that_lost_its_disk_joins_again(make_cluster, tmp_path):
    old = make_cluster(("only",))
    await old.start()
    await write(old, 0, 5)
    await old.stop()
    made = read_member(tmp_path / "only", History())
    new = make_cluster(("n1", "n2", "n3"))
    restore_all(new, made, [made])
    await new.start()
    await new.leader()
    await new.stop("n3")
    shutil.rmtree(tmp_path / "n3")

    await new.start("n3")
    await write(new, 5, 8)

    await new.agree(8)
    assert read_identity(tmp_path / "n3").origin == read_identity(tmp_path / "n1").origin != ""
    await until(lambda: read_identity(tmp_path / "n3").may_vote, "n3 may vote")


async def test_only_the_directory_of_a_stopped_member_can_be_backed_up(cluster, tmp_path):
    await cluster.leader()
    with pytest.raises(FailedPrecondition, match="in use"):
        read_member(tmp_path / "m1", History())
    for directory in (tmp_path / "none", tmp_path):
        with pytest.raises(FailedPrecondition, match="not the data directory of a master"):
            read_member(directory, History())


async def test_a_restore_never_overwrites_files(tmp_path):
    (tmp_path / "m1").mkdir()
    (tmp_path / "m1" / "file").touch()
    with pytest.raises(AlreadyExists, match="not empty"):
        restore(backup(), [backup()], tmp_path / "m1", name="m1", members=("m1",))


async def test_invalid_backup_files_are_refused_with_their_path(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(encode(backup()))
    data = path.read_bytes()
    for damaged in (b"", MAGIC, data[:-1], data[:20] + bytes([data[20] ^ 1]) + data[21:], b"x" * 100):
        path.write_bytes(damaged)
        with pytest.raises(InvalidArgument, match=str(path)):
            load(path)
    with pytest.raises(InvalidArgument, match=r"cannot read .*none: No such file"):
        load(tmp_path / "none")


async def test_a_backup_of_another_format_is_refused(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(encode(backup()))
    data = b"TIFBAK01" + path.read_bytes()[len(MAGIC) : -4]
    path.write_bytes(data + zlib.crc32(data).to_bytes(4, "little"))

    with pytest.raises(InvalidArgument, match=r"file: .* written by an incompatible version"):
        load(path)


async def test_the_newest_log_of_a_majority_is_selected():
    older, newer = backup("m1", last=(2, 90)), backup("m2", last=(3, 50))

    assert newest([older, newer]) == newer
    assert newest([backup("m1", last=(3, 51)), newer]).member == "m1"


@pytest.mark.parametrize(
    "too_few",
    [
        [backup("m1")],
        [backup("m1"), backup("m1")],
        [backup("m1"), backup("m2", may_vote=False)],  # m2 may lack entries that it had acknowledged
    ],
)
async def test_backups_of_a_minority_are_refused_without_allow_loss(too_few):
    with pytest.raises(FailedPrecondition, match="--allow-loss"):
        newest(too_few)
    assert newest(too_few, allow_loss=True)


async def test_backups_from_both_sides_of_a_replacement_belong_together():
    after = backup("m2", members=("m1", "m2", "m4"), last=(2, 9))

    assert newest([backup("m1"), after]) == after
    with pytest.raises(FailedPrecondition, match="backups of 1 of 3"):
        newest([backup("m3"), after])  # m1 and m4 may have committed more


@pytest.mark.parametrize(
    "other",
    [
        backup("m2", cluster_id="d"),
        backup("m1", members=("m1", "m4", "m5")),
        backup("m2", members=("m1", "m2", "m3", "m4", "m5")),
    ],
)
async def test_backups_of_different_clusters_are_refused(other):
    with pytest.raises(InvalidArgument, match="different clusters"):
        newest([backup("m1"), other])


async def test_members_restored_from_different_backups_refuse_each_other():
    def greeting(name, origin):
        return Greeting("c", name, ("m1=a", "m2=b"), False, 3, origin)

    def hello(origin):
        return pb.Hello(protocol=PROTOCOL, cluster_id="c", name="m2", members=["m1=a", "m2=b"], origin=origin)

    assert "were not restored from the same backup" in refusal(greeting("m1", "x"), hello("y"))
    assert refusal(greeting("m1", "x"), hello("")) is not None
    assert refusal(greeting("m1", "x"), hello("x")) is None


async def test_a_forgotten_master_does_not_retire_a_restored_one(cluster):
    await write(cluster, 0, 1)
    await until(lambda: all(node.cluster_id for node in cluster.nodes.values()), "all have joined")
    for name in cluster.names:
        await cluster.stop(name)
    best = read_member(cluster.directory / "m3", History())
    shutil.rmtree(cluster.directory / "m3")
    restore(best, [best], cluster.directory / "m3", name=best.member, members=best.members)
    forgotten = read_identity(cluster.directory / "m1")
    save_identity(cluster.directory / "m1", forgotten.with_roster(forgotten.roster | {best.member: 1}))
    await cluster.start("m1", "m3")

    await ask_absent_peers(cluster.nodes["m3"].membership, None)  # raises if it believes that it was replaced

"""Late, duplicate and invalid messages, delivered to the core directly."""

import pytest

from tests.unit.raft.groups import OurGroup, patch_clock
from tiflow.raft.consensus.replication import BATCH_S, HEDGE_S
from tiflow.raft.wire import raft_pb2 as pb
from tiflow.raft.wire.codec import BadMessage


@pytest.fixture
def make_group(tmp_path, monkeypatch):
    groups = []

    def make(names="ABC"):
        groups.append(OurGroup(tmp_path, patch_clock(monkeypatch), names))
        return groups[-1]

    yield make
    for group in groups:
        group.close()


def appended(group, sender, receiver):
    """Return the commands of the appends in transit."""
    messages = [pb.Message.FromString(message) for message in group.wire(sender, receiver)]
    return [bytes(command[1:]) for message in messages for command in message.append_entries.commands]


def request_pre_votes(group, name):
    """Let `name` start a pre-vote, and return the positive reply of C, to be delivered late."""
    group.cores["C"]._leader_contact_at = -1e9
    group.cores[name]._deadline = 0.0
    group.tick(name)
    group.deliver(name, "C")
    return group.take("C", name, "pre_vote_reply")


def test_a_late_vote_of_an_older_term_does_not_reset_the_voters(make_group):
    group = make_group("ABCDE")
    group.campaign("A")
    group.deliver("A", "C")
    late = group.take("C", "A", "response_vote")
    for other in "CDE":
        group.cut("A", other)
    group.campaign("A")
    group.deliver("A", "B")
    group.deliver("A", "B")
    vote = group.take("B", "A", "response_vote")

    for message, sender in ((vote, "B"), (late, "C"), (vote, "B")):
        group.give(sender, "A", message)

    assert group.leaders() == {}  # A has only two of five votes in this term


def test_a_late_pre_vote_reply_does_not_depose_an_active_leader(make_group):
    group = make_group()
    group.lead("A")
    group.settle()
    grant = request_pre_votes(group, "B")
    group.cores["A"].send_round()
    group.deliver("A", "B")

    group.give("C", "B", grant)
    group.settle(2)

    assert list(group.leaders()) == ["A"]


def test_a_member_that_has_voted_ignores_older_pre_vote_replies(make_group):
    group = make_group()
    group.lead("A")
    group.settle()
    group.isolate("A")
    grant = request_pre_votes(group, "B")
    group.campaign("C")
    group.deliver("C", "B")
    term = group.cores["C"].raftCurrentTerm

    group.give("C", "B", grant)
    group.settle(3)

    assert {name: led for name, led in group.leaders().items() if name != "A"} == {"C": term}


def test_entries_in_transit_are_not_sent_again(make_group):
    group = make_group()
    group.lead("A")
    group.settle()
    group.tick("A")  # send the heartbeat that is due
    group.deliver_all()
    for text in ("first", "second"):
        group.propose("A", text)
        group.tick("A")
    assert appended(group, "A", "B") == [b"first", b"second"]

    group.deliver("A", "B")
    group.deliver("B", "A")

    assert appended(group, "A", "B") == [b"second"]


@pytest.mark.parametrize(
    "invalid", [{"reset": True}, {"next_index": 1, "reset": True}, {"next_index": 99, "success": True}]
)
def test_a_reply_about_missing_entries_is_rejected_without_other_effects(make_group, invalid):
    group = make_group()
    group.lead("A")
    group.settle()
    group.propose("A", "a")
    reply = pb.Message(term=group.cores["A"].raftCurrentTerm, append_reply=pb.AppendReply(**invalid))

    with pytest.raises(BadMessage, match="but the log ends at"):
        group.give("B", "A", reply.SerializeToString())

    group.settle()
    assert group.history("A") == ["a"]


def test_the_follower_that_is_not_needed_gets_batches_and_replaces_one_that_stops(make_group):
    group = make_group()
    group.lead("A")
    group.settle()

    def send(text):
        proposal = group.propose("A", text)
        group.tick("A")
        return proposal

    group.clock.now += 2 * BATCH_S
    group.tick("A")
    group.deliver_all()
    group.clock.now += 1.1 * BATCH_S
    send("first")
    assert appended(group, "A", "B") == appended(group, "A", "C") == [b"first"]
    for follower in "BC":
        group.deliver("A", follower)
        group.tick(follower)
        group.deliver(follower, "A")
    proposals = [send("x"), send("y")]
    assert (appended(group, "A", "B"), appended(group, "A", "C")) == ([b"x", b"y"], [])

    group.clock.now += 1.1 * HEDGE_S  # B no longer answers
    group.tick("A")
    group.deliver("A", "C")
    group.tick("C")
    group.deliver("C", "A")
    send("z")

    assert all(proposal.committed for proposal in proposals)
    assert appended(group, "A", "C") == [b"z"]


def lead_with_one_batched_follower(group):
    """Let A lead, and return the follower that receives each entry and the follower that receives batches."""
    group.lead("A")
    group.settle()
    group.clock.now += 2 * BATCH_S
    group.tick("A")
    group.deliver_all()
    group.propose("A", "x")
    group.tick("A")
    fast, batched = sorted("BC", key=lambda name: not appended(group, "A", name))
    group.deliver("A", fast)
    group.tick(fast)
    group.deliver(fast, "A")
    return fast, batched


def test_the_batch_waits_for_the_heartbeat_once_a_majority_has_answered(make_group):
    group = make_group()
    _, batched = lead_with_one_batched_follower(group)

    group.clock.now += 2 * HEDGE_S
    group.tick("A")
    assert appended(group, "A", batched) == []

    group.clock.now += 2 * BATCH_S
    group.tick("A")
    assert appended(group, "A", batched) == [b"x"]


def test_a_read_does_not_wait_long_for_a_stalled_follower(make_group):
    group = make_group()
    _, batched = lead_with_one_batched_follower(group)
    number = group.cores["A"].send_round()

    group.clock.now += 1.1 * HEDGE_S
    group.tick("A")
    group.deliver("A", batched)
    group.tick(batched)
    group.deliver(batched, "A")

    assert group.cores["A"].rounds_answered[batched] == number


def test_a_transfer_does_not_wait_for_the_next_batch(make_group):
    group = make_group()
    _, batched = lead_with_one_batched_follower(group)
    leader = group.cores["A"]

    assert not leader.hand_over(leader.peers[batched])

    assert appended(group, "A", batched) == [b"x"]


def test_the_first_timeout_leads_to_an_election_even_if_that_follower_lags(make_group):
    group = make_group()
    fast, batched = lead_with_one_batched_follower(group)
    group.crash("A")
    group.cores[fast]._deadline = group.clock.now + 50

    group.run(0.4)

    assert list(group.leaders()) == [fast]
    assert b"x" in [entry[0][-1:] for entry in group.cores[batched]._wal[:]]

"""Gangs: groups whose tasks (members) start together, and restart together. Decision 80 has the reasons.

One attempt of all members is a round (`state.rounds.Round`):

1. `starts` places all members with one command, or none of them, and opens the round.
2. Each executor prepares its members and joins the round. The members start once all executors have joined.
3. When a member ends, `tasks.hold_end` only notes that in the round. If the member has not succeeded, the round is
   broken, and the leader tells the executors to stop the other members.
4. When the last member has ended, `ends` gives all members the same outcome: they have all succeeded, have all
   failed, or all wait for the same time.

So between two rounds, all members of a gang are in the same state.
"""

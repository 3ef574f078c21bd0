"""The data that attempts leave in the state, besides the outcomes of their calls.

- `results` stores the results of the items of a map.
- `published` stores checkpoints and published values.
- `log_ends` keeps the ends of the logs of failed attempts.
"""

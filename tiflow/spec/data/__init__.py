"""The data of a job, and how it is encoded.

`items` encodes one value for each task, in `blocks`, and `sources` reads such values from files. Data that is too
large for the log travels as `blobs`. The files that a client sends are combined into `packs`, which are blobs, too.
"""

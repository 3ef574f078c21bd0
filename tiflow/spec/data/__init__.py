"""The data of a job, and how it is encoded.

`items` encodes one value per task and groups the values into `blocks`. `sources` reads such values from files. Data
that is too large for the log is sent as `blobs`. The files that a client uploads are combined into `packs`, which are
also blobs. `logs` has the end of a failed attempt's log.
"""

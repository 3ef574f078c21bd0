"""The stores of blobs: data that is too large for the Raft log, named by its SHA-256.

Each executor and each master has a store, and is called its *holder*. A client writes a blob to one holder, and the
leader (`master.blobs`) lets a holder on another machine copy it. Executors fetch what their tasks need from holders.
Holders report what they have, and remove what the leader names. Nothing of this is replicated: a new leader learns it
from the holders, the clients and the specs of the jobs.
"""

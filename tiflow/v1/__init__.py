"""The public gRPC API: tiflow.proto, from which any language can generate a client, and its code for Python.

`tiflow.master.server.public` serves it, and docs/guides/other-languages.md describes it.
"""

"""Identities, credentials and rights, shared by clients, masters and executors. See docs/operate/security.md.

Every call has a `Principal` (`principal`): a master, an executor, a user or a task, with its role and its projects.
A caller authenticates in one of these ways:

- A token (`tokens`). People and programs send it in a header, and the masters store only its digest.
- A certificate of the cluster's own CA (`certificates`), in which a URI names the principal. `tls` loads the files
  and reloads them when they change, and `certificate_expiry` warns before they expire. gRPC demands a certificate
  from every client, so a client with a token presents the public certificate in `guest`, which proves nothing.
- The local key (`local_key`), by which the masters and executors of one user recognize each other without TLS.
- A signed claim (`task_tokens_and_tickets`): the token of a task, or the ticket with which a client reads from an
  executor.

An unauthenticated caller is rejected, unless the process runs with the setting `insecure`.

`rights` defines who may call a method. Request classes in `tiflow.rpc.api` declare their own right, and a table
lists the rights of HTTP routes and protobuf methods. `files` writes files that only their owner may read, and
refuses files that another user could have planted. `service_users` lets root work safely in a service's directories.

This package only defines the rules and verifies credentials. `tiflow.master.auth` enforces the rules on a master,
and `tiflow.exec.net.gate` enforces them on an executor. Clients import these modules, so only `certificates` imports
the slow `cryptography` package at module level.
"""

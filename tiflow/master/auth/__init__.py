"""Authenticates the callers of a master, and records what each caller does. This code runs on every master.

Before a master opens its ports, `identity` loads or creates its credentials and its first administrator's token. If
`open-join` is set, `founding` first lets the masters of a new cluster agree on one CA. While the
master runs, `identity` follows changes of the CA's files, which is how the CA is rotated.

A call then goes through these steps:

1. A gate receives it before its body is read: `gate` on the gRPC port, and `web_gate` on the HTTP ports.
2. `authentication` turns the token or the certificate into a principal, and checks that this proof has neither
   expired nor been revoked. It also ends open streams when their proof becomes invalid. `token_expiry` reports
   the tokens that are in use and expire soon.
3. The role of the principal is checked against the right of the method (`tiflow.security.rights`), and
      `rate_limits` makes the call wait if its caller has too many calls in progress.
4. A follower passes the call to the leader, with the principal in its metadata (`forwarding`).
5. After the request is decoded, `tiflow.master.api.authorization` checks that the job belongs to one of the
   caller's projects. `redaction` removes the parts of a job that the caller may not see. For the role
   `caller`, `callers` lists the fields that a request may have.
6. `audit` adds a record to the master's log for each write and each refusal, but only counts most routine calls.

`sso` lets people log in to the dashboard through an OpenID Connect provider, and gives them ordinary tokens.
`token_logins` has the sessions of people who log in with a token.

`secret_store` encrypts the secrets of jobs, with keys that `secret_keys` keeps outside the Raft log. It also
encrypts all secrets again when the key is rotated.
"""

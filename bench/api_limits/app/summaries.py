"""A blocking client of the stub. It has no retries, so any failure shows."""

import os
from http.client import HTTPConnection

import tiflow

model = tiflow.Limit("model", rate="40000/5s", cost="tokens")
customers = tiflow.Limit("customers", concurrency=50, key="customer")


@tiflow.task(limit=[model, customers], calls_per_worker=200, timeout="2m")
def summarize(customer, tokens, port):
    connection = HTTPConnection("127.0.0.1", port)
    try:
        connection.request("GET", f"/{customer}/{tokens}/{os.getpid()}")
        reply = connection.getresponse()
    finally:
        connection.close()
    if reply.status == 429:
        raise tiflow.Snooze(reply.headers["Retry-After"], pause=model, reason="status 429")
    return tokens

"""Sends what needs attention to chat and mail. docs/operate/alerts.md describes this for operators.

This package does not decide what a problem is. It sends the warnings that `views.alerts` derives for the status.

    announcer.py        the leader's loop, which reads the status, and has one task for each destination that is due
    findings.py         turns the status into findings, whose keys identify a problem from one reading to the next
    rules.py            decides which findings a destination is told, and when; it has no clock and does no I/O
    messages.py         writes the text of a message, and makes the text from jobs harmless
    destinations.py     sends a message to a stored destination, and keeps its last error for the status
    delivery.py         runs `apprise_process.py` for all messages, and replaces it if a message hangs

Each destination has two lanes, for infrastructure and for jobs, which never wait for each other. What a destination
was told is replicated after the delivery, so alerts also work while the log is full. See decisions/monitoring.md.
"""

"""Handlers for the REST routes that do more than forward a request, with one module per subject.

`tiflow.web.routes` says which handler serves each route.
"""

"""The handlers of the REST routes that do more than pass on a request, with one module for each subject.

`tiflow.web.routes` says which handler serves each route.
"""

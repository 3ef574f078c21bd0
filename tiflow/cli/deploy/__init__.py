"""Commands that deploy apps and job files, and manage deployed apps. `tiflow.client.apps` builds a new version."""

"""Commands that run servers: a master, an executor, or a whole cluster for development."""

"""Commands that show and maintain the cluster: its status, events, executors, Raft group and backups."""

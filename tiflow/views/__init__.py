"""The records that describe jobs, tasks, executors and masters to users, and the rules that derive them."""

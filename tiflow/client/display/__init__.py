"""Shows progress on terminals and in notebooks."""

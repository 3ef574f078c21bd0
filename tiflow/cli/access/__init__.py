"""Commands that control access: contexts, projects, tokens, secrets and certificates."""

"""Commands that control access: contexts, projects, tokens, secrets, certificates and the audit log."""

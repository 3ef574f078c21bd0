"""Who calls, and what each caller may do. See docs/security.md."""
